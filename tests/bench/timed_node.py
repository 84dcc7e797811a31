"""A node that notes the turns of its event loop in the file `turns`: their processor time, and where it went.

Unlike a wait for an answer, processor time does not grow when other programs keep the machine busy.
"""

import asyncio
import signal
import time
from collections import Counter
from pathlib import Path

from chaos.targets.local import LocalCluster
from kvstore.base.runtime.gc_pauses import GcPauses
from kvstore.server.main import main
from kvstore.server.process import Server

SAMPLE_S = 0.002
NOTED_S = 0.002


class TimedCluster(LocalCluster):
    def command(self, name):
        return [__name__ if word == "kvstore.node" else word for word in super().command(name)]

    def longest_turn(self):
        """Of all nodes, since the last call: its milliseconds, and a description."""
        turns = [(0.0, "")]
        for name in self.names:
            with (self.data[name].parent / "turns").open("r+") as file:
                turns += [(float(line.split()[0]), line.split(maxsplit=1)[1].strip()) for line in file]
                file.truncate(0)
        return max(turns)


class Turns:
    def __init__(self):
        self._file = Path("turns").open("a", buffering=1)  # noqa: SIM115 - for the life of the process
        self._collections = GcPauses(time.thread_time)
        self._places = Counter()
        self._began_s = self._sampled_s = time.thread_time()

    def start(self):
        self._collections.start()
        signal.signal(signal.SIGPROF, self._sample)
        signal.setitimer(signal.ITIMER_PROF, SAMPLE_S, SAMPLE_S)
        self._on_turn()

    def _sample(self, _number, frame):
        now_s = time.thread_time()
        while frame.f_code is self._sample.__code__:
            frame = frame.f_back
        self._places[frame.f_code.co_qualname] += now_s - self._sampled_s
        self._sampled_s = now_s

    def _on_turn(self):
        took_s = time.thread_time() - self._began_s
        places, self._places = self._places, Counter()
        if took_s >= NOTED_S:
            places["garbage collection"] = self._collections.seconds
            most = ", ".join(f"{place} {spent_s * 1000:.0f}" for place, spent_s in places.most_common(3))
            self._file.write(f"{took_s * 1000:.1f} {most}\n")
        self._collections.seconds = 0.0
        self._began_s = self._sampled_s = time.thread_time()
        asyncio.get_running_loop().call_later(0.001, self._on_turn)


def timed(run):
    async def run_timed(server):
        Turns().start()
        return await run(server)

    return run_timed


if __name__ == "__main__":
    Server.run = timed(Server.run)
    main()
