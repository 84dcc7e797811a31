"""The largest Redis commands, and a part of each, sent to a follower of three nodes.

    python -m tests.bench.redis_largest

Each line has the processor time of all nodes with their Lua, scaled to the full size: it stays the same if
the cost is linear. Then come the elections, the most memory of a node with its Lua, and the longest turn of
any node's loop in processor time, with the functions in which it spent most.
"""

import argparse
import os
import re
import subprocess
import tempfile
import threading
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from kvstore.base.config import split_address
from tests.bench.timed_node import TimedCluster
from tests.support.real_redis import RespPeer
from tests.support.redis_nodes import wait_until_answering

PATIENT = {"timeouts": {"request_s": 120}, "redis": {"script_ms_max": 120_000}}
RECORDS = 149_990
VALUES = 63
"""Of 1 MiB."""
FILL = """
for first = 1, ARGV[1], 500 do
  local words = {}
  for number = first, math.min(first + 499, ARGV[1]) do
    words[#words + 1] = number
    words[#words + 1] = ARGV[2]
  end
  redis.call('MSET', unpack(words))
end"""
EXPIRE = "for number = 1, ARGV[1] do redis.call('EXPIRE', number, ARGV[2] + number) end"
PUSH = "for number = 1, ARGV[1] do redis.call('RPUSH', 'list', ARGV[2] .. number) end"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", default="records,values", help=f"of {', '.join(CASES)}")
    parser.add_argument("--shares", default="0.4,1")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        TimedCluster(Path(directory), 3, shards=1, redis=True, settings=PATIENT) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        for address in cluster.redis.values():
            wait_until_answering(address)
        for name in options.cases.split(","):
            for share in map(float, options.shares.split(",")):
                CASES[name](Bench(cluster, share))


def records(bench):
    count = bench.part_of(RECORDS)
    bench.run(f"a script sets {count:,} keys of 340 bytes", "EVAL", FILL, 0, count, os.urandom(340))
    bench.run("MGET of them", "MGET", *range(1, count + 1))
    bench.run("DEL of them", "DEL", *range(1, count + 1))


def deadlines(bench):
    """Each key that gets another deadline is three records of the tablet."""
    count = bench.part_of(RECORDS)
    bench.run(f"a script sets {count:,} keys of 340 bytes", "EVAL", FILL, 0, count, os.urandom(340))
    bench.run("a script gives each a TTL", "EVAL", EXPIRE, 0, count, 1000)
    bench.run("and another", "EVAL", EXPIRE, 0, count, 2000)
    bench.run("DEL of them", "DEL", *range(1, count + 1))


def values(bench):
    count = bench.part_of(VALUES)
    bench.run(f"a script pushes {count} values of 1 MiB", "EVAL", PUSH, 0, count, os.urandom(1 << 20))
    bench.run("LRANGE of them", "LRANGE", "list", 0, -1)
    bench.run("a script pops and returns them", "EVAL", "return redis.call('LPOP', 'list', 99)", 0)


class Bench:
    def __init__(self, cluster, share):
        self._cluster, self._share = cluster, share
        self._pids = [cluster.pid(name) for name in cluster.names]

    def part_of(self, count):
        return round(count * self._share)

    def run(self, label, *words):
        cluster, before = self._cluster, self._shard()
        follower = next(name for name in cluster.names if name != before["leader"])
        cluster.longest_turn()
        began_s, used_s = time.monotonic(), self._processor_s()
        with self._memory() as peaks:
            self._call(follower, *words)
            took_s = time.monotonic() - began_s
            for name in cluster.names:
                self._call(name, "GET", "applied")
            time.sleep(0.2)  # A turn is noted only in the next one.
        used_s, (turn_ms, places) = self._processor_s() - used_s, cluster.longest_turn()
        print(
            f"{label:40} {took_s:5.1f} s, processor {used_s / self._share:4.1f} s, "
            f"{self._shard()['term'] - before['term']} elections, {max(peaks) >> 10:4} MiB, "
            f"turn {turn_ms:3.0f} ms  {places}",
            flush=True,
        )

    def _call(self, node, *words):
        with closing(RespPeer(split_address(self._cluster.redis[node]), 130)) as peer:
            [(kind, text)] = peer.exchange([[w if isinstance(w, bytes) else str(w).encode() for w in words]])
        assert kind != "-", text

    def _shard(self):
        return self._cluster.get("n1", "/v1/shards", 60)["shards"][0]

    def _processor_s(self):
        stats = (text for pid in self._pids for text in _of_family(pid, "stat"))
        return sum(int(ticks) for text in stats for ticks in text.split()[13:17]) / os.sysconf("SC_CLK_TCK")

    @contextmanager
    def _memory(self):
        """Lists sums of the peaks of a node and of its Lua, in KiB."""
        peaks, is_over = [], threading.Event()

        def look():
            while not is_over.wait(0.15):
                for pid in self._pids:
                    statuses = "".join(_of_family(pid, "status"))
                    peaks.append(sum(map(int, re.findall(r"VmHWM:\s+(\d+)", statuses))))

        for pid in self._pids:
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # Resets the peak.
        thread = threading.Thread(target=look)
        thread.start()
        try:
            yield peaks
        finally:
            is_over.set()
            thread.join()


def _of_family(pid, name):
    """Yields a file of /proc for a process, and for each of its children."""
    children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True).stdout.split()
    for each in (pid, *children):
        with suppress(FileNotFoundError, ProcessLookupError):
            yield Path(f"/proc/{each}/{name}").read_text()


CASES = {"records": records, "values": values, "deadlines": deadlines}

if __name__ == "__main__":
    main()
