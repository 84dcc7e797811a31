"""Clients that query one shard at every node for a moment after a fault.

Ordinary clients hit such a moment only by chance, and are often stuck in an earlier request by then. At each
node, one prober reads repeatedly with a short timeout, and another starts writes.
"""

from random import Random
from typing import Any

from chaos.history import History
from kvstore.types import NodeId
from tests.sim.clients.caller import Ask
from tests.sim.clients.key_clients import Client
from tests.sim.world.cluster import SimCluster

READ_PACE_S = 0.03
WRITE_PACE_S = 0.03
READ_TIMEOUTS_S = (0.01, 0.06, 0.06)
"""Short, because a waiting prober misses the later reads that might get a wrong answer."""
WAKES_S = 0.06
WRITE_TIMEOUT_S = 0.4
WRITE_DEADLINE_S = 2.5
LEASE_SHARE = 0.6


class Prober(Client):
    """Active only during `cluster.probed`. A reader uses only the node `place`; a writer tries it first."""

    def __init__(
        self,
        cluster: SimCluster,
        number: int,
        history: History,
        rng: Random,
        place: NodeId,
        *,
        writes: bool,
    ) -> None:
        super().__init__(cluster, number, history, rng, [])
        self.place = place
        self.writes = writes
        self._is_awake = False
        self.is_identified = True
        self.pace_s = WRITE_PACE_S if writes else READ_PACE_S
        self.attempt_s, self.deadline_s = (WRITE_TIMEOUT_S, WRITE_DEADLINE_S) if writes else (0.0, 0.0)

    def start(self) -> None:
        self.cluster.probed.wake.append(self._wake)

    def _wake(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            self.home = self.place
            self.world.after(self.rng.uniform(0, WRITE_PACE_S / 2 if self.writes else WAKES_S), self._next)

    def _next(self) -> None:
        if self.is_stopped or self.world.now >= self.cluster.probed.until:
            self._is_awake = False
        elif self.writes and self.may_only_read():
            self.world.after(self.pace_s / 4, self._next)
        else:
            self.ask_next()

    def finished(self) -> None:
        self.world.after(self.rng.uniform(0, self.pace_s), self._next)

    def node(self) -> NodeId:
        if not self.writes:
            return self.place
        if self.home is None:
            self.home = self.rng.choice(self.cluster.node_ids())
        return self.home

    def _choose(self) -> tuple[str, str, Any, Ask]:
        key = self.cluster.key_in(self.cluster.probed.shard, "probe")
        path = f"/v1/kv/{key}"
        if self.writes:
            return self._choose_write(key, path)
        self.attempt_s = self.rng.choice(READ_TIMEOUTS_S)
        consistency = "?consistency=lease" if self.rng.random() < LEASE_SHARE else ""
        return "get", key, None, Ask("GET", path + consistency, {})
