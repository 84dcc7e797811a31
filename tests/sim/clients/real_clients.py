"""The base of clients that run the real client's code, in threads on virtual time.

They act together and then rest, so that few requests give much contention.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from kvstore.errors import InvalidArgument, KvError, Unsupported
from tests.sim.clients.caller import Caller
from tests.sim.world import threads
from tests.sim.world.cluster import SimCluster
from tests.sim.world.txn_driver import TxnDriver

STEPS = 2
"""The calls of each client between two rests."""

type Step = Callable[[Any], None]


class RealClient(Caller):
    rest_s = (0.5, 2.0)

    def __init__(self, cluster: SimCluster, number: int, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        self.crowd: Sequence[RealClient] = ()
        """The clients that this one sets to work."""
        names = cluster.config.node_ids()
        # Every second client ignores the routes, and so asks nodes that do not keep its turns.
        self.driver = TxnDriver(cluster, rng, via=rng.sample(names, len(names)) if number % 2 else ())
        self.driver.lost_share = 0.15
        self._is_working = False
        self._write_count = 0
        self._wrong: list[str] = []

    def draw_steps(self) -> Sequence[Step]:
        """What some clients of the crowd do next."""
        raise NotImplementedError

    def start(self) -> None:
        if self.crowd:
            super().start()

    def ask_next(self) -> None:
        cluster = self.cluster
        if self.world.now >= max(cluster.singly_until, cluster.patient_until):
            steps = self.draw_steps()
            for client, step in zip(self.rng.sample(self.crowd, len(steps)), steps, strict=True):
                client.work(step)
        self.world.after(self.rng.uniform(*self.rest_s), self._next)

    def work(self, step: Step) -> None:
        def run() -> None:
            for _ in range(STEPS):
                threads.sleep(self.rng.uniform(0, 0.02))
                if self.is_stopped or self.may_only_read():
                    break
                try:
                    step(self)
                except (InvalidArgument, Unsupported) as error:
                    self._wrong.append(f"a valid call is refused: {error!r}")
                except KvError:
                    break
            self._is_working = False

        if not self._is_working:
            self._is_working = True
            self.driver.program.spawn(run)

    def end_threads(self) -> None:
        self.driver.program.kill()

    def check(self) -> list[str]:
        return self._wrong

    def _mark(self) -> str:
        """Makes a value unique, so that the history shows which write it is from."""
        self._write_count += 1
        return f"{self.number}-{self._write_count}"
