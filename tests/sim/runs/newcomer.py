"""In some runs a node joins during the faults, which may kill it or the member that it contacts. Afterwards
it stays or is removed, or another node is drained. Each command is retried until it is accepted."""

from random import Random

from kvstore.base.http.messages import Response
from kvstore.node.boot.identity import DirectoryRefused
from kvstore.node.meta.cluster_map import MEMBER, REMOVED
from kvstore.types import NodeId
from tests.sim.runs.waits import wait_while
from tests.sim.world.cluster import SimCluster

SHARE = 0.3
"""Share of the runs in which a node joins."""
NAME = NodeId("n10")
RETRY_S = 3.0
"""Timeout after which a command is retried from the start."""
SHARE_S = (0.5, 6.0)
"""Bounds of the pause after the join, in which the new node may receive replicas."""
END_S = 60.0


def was_removed(error: BaseException) -> bool:
    """Whether a start was refused because the node has left the cluster for good."""
    return isinstance(error, DirectoryRefused) and "was removed from cluster" in str(error)


class Newcomer:
    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self.is_on = rng.random() < SHARE
        self._next = rng.choice(("it stays", "it is removed", "another is drained"))
        self._drained = rng.choice(cluster.config.node_ids())
        zone = cluster.config.nodes[-1].zone
        self._zone = zone and rng.choice((zone, "c"))

    def begin(self, fault_s: float) -> None:
        if self.is_on:
            self._cluster.world.after(self._rng.uniform(0, fault_s), self._join)

    def _join(self) -> None:
        if NAME in self._cluster.machines:
            self._cluster.world.after(self._rng.uniform(*SHARE_S), self._go_on)
            return
        self._cluster.world.after(RETRY_S, self._join)
        if self._cluster.processes:
            self._cluster.join(NAME, self._someone(), self._on_answer, self._zone)

    def _someone(self) -> NodeId:
        return self._rng.choice(sorted(self._cluster.processes))

    def _on_answer(self, status: int) -> None:
        if status == 201:
            self._cluster.states["a node joined"] += 1

    def _go_on(self) -> None:
        if self._next == "it is removed":
            self._order("DELETE", f"/v1/nodes/{NAME}", "a node removed")
        elif self._next == "another is drained":
            self._order("POST", f"/v1/nodes/{self._drained}/drain", "a node drained")

    def _order(self, method: str, target: str, state: str) -> None:
        accepted: list[int] = []

        def answered(response: Response | None) -> None:
            if response is not None and response.status < 300:
                self._cluster.states[state] += not accepted
                accepted.append(response.status)

        def ask() -> None:
            if not accepted:
                self._cluster.world.after(RETRY_S, ask)
                if self._cluster.processes:
                    headers = {"KV-Timeout": f"{int(1000 * RETRY_S)}ms"}
                    self._cluster.request(self._someone(), method, target, headers, b"", answered)

        ask()

    # ---- the verdict -----------------------------------------------------------------------------

    def check(self) -> list[str]:
        """Check the outcome of the commands. Call this after healing and a rest."""
        if not self.is_on:
            return []
        wait_while(self._cluster, lambda: bool(self._complaints()), END_S, 0.1)
        return self._complaints()

    def _complaints(self) -> list[str]:
        expected = REMOVED if self._next == "it is removed" else MEMBER
        states = {
            name: record.state if (record := process.node.cluster_map.nodes.get(NAME)) else None
            for name, process in self._cluster.processes.items()
        }
        if (NAME in states) != (expected == MEMBER) or {*states.values()} != {expected}:
            return [f"{NAME} should be {expected} to all: {states}"]
        emptied = self._cluster.processes.get(self._drained)
        does_move = self._cluster.config.placement.moves_max > 0
        if self._next == "another is drained" and does_move and emptied and emptied.node.host.replicas:
            return [f"{self._drained} is drained and holds {sorted(emptied.node.host.replicas)}"]
        return []
