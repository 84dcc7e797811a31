"""A client whose connections send at the same moment, so that their commands share a pipeline."""

from functools import partial
from random import Random
from typing import Any

from chaos.redis_requests import outcome_of
from tests.sim.clients.caller import Caller
from tests.sim.clients.redis_clients import BACK_OFF_S, PATIENCE_S
from tests.sim.world.cluster import SimCluster
from tests.sim.world.redis_link import ErrorReply, Link

LINK_COUNT = 5


class PoolClient(Caller):
    """Each connection has a counter of its own, so every reply is known beforehand. After a failure the
    client starts again with new connections and counters."""

    def __init__(self, cluster: SimCluster, number: int, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        self._links: list[Link] = []
        self._rngs = [Random(0) for _ in range(LINK_COUNT)]
        self._counters: list[int] = []
        self._expected: dict[int, object] = {}
        self._wrong: list[str] = []

    def check(self) -> list[str]:
        return [f"redis pool {self.number}: {wrong}" for wrong in self._wrong]

    def ask_next(self) -> None:
        if not self._links:
            if (process := self.cluster.processes.get(self.node())) is None:
                self._start_again()
                return
            self.sequence += 1
            self._counters = [0] * LINK_COUNT
            self._links = [
                Link(process, rng, partial(self._on_reply, at)) for at, rng in enumerate(self._rngs)
            ]
        self._expected, seed = {}, self.rng.random()
        for at, link in enumerate(self._links):
            self._rngs[at].seed(seed)  # Equal dice give the links equal delays.
            link.send(self._next_command(at))
        self._look(self._expected, self.world.now + PATIENCE_S)

    def _next_command(self, at: int) -> tuple[object, ...]:
        key, counters, amount = f"pool/{self.sequence}/{at}", self._counters, self.rng.randrange(1, 1000)
        name = self.rng.choice(("GET", "GET", "INCRBY", "INCRBY", "SET"))
        if name == "GET":
            self._expected[at] = str(counters[at]) if counters[at] else None
            return name, key
        counters[at] = amount if name == "SET" else counters[at] + amount
        self._expected[at] = "OK" if name == "SET" else counters[at]
        return name, key, amount

    def _on_reply(self, at: int, reply: Any) -> None:
        expected = self._expected.pop(at)
        if reply != expected:
            if not isinstance(reply, ErrorReply) or outcome_of(reply) is None:
                self._wrong.append(f"connection {at} got {reply!r} instead of {expected!r}")
            self._start_again()
        elif not self._expected:
            self.cluster.count("redis_pool_ok")
            self.finished()

    def _look(self, expected: dict[int, object], until: float) -> None:
        if not expected:
            return
        if self.world.now < until and all(
            each.is_open and each.process.runtime.is_alive for each in self._links
        ):
            self.world.after(0.2, self._look, expected, until)
        else:
            self._start_again()

    def _start_again(self) -> None:
        self._expected.clear()
        while self._links:
            self._links.pop().close()
        self.world.after(BACK_OFF_S, self.finished)
