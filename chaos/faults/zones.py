"""The loss of a whole zone.

If it is the only fault and the layout allows it, a shard that stays without a leader is a violation:
`chaos/scenarios/lose-each-zone`.
"""

import random

from chaos.faults.nemesis import Fault
from chaos.faults.processes import Kill
from chaos.targets.local import LocalCluster
from kvstore.types import machine_of

ELECTIONS_S = 60.0


class KillZone(Kill):
    """SIGKILL of every node of a zone, each zone in turn."""

    kind = "kill-zone"

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._nodes = cluster
        self._turns: list[str] = []
        self.is_alone = False
        """Whether the run has no other faults. Then every shard must keep a leader, if the layout allows."""

    def begin(self, now_s: float) -> Fault | None:
        if self.is_alone:
            # Otherwise two zones are down at once, and a node may start with no witness of its stop running.
            self.cluster.wait_until_served(ELECTIONS_S)
        fault = super().begin(now_s)
        if fault is not None and self.is_alone and self._can_survive():
            self.cluster.wait_until(
                self._is_served, ELECTIONS_S, f"a shard has stopped without {fault.nodes}"
            )
        return fault

    def _victims(self) -> list[str]:
        zones = sorted({*self._nodes.zones})
        self._turns = self._turns or self.rng.sample(zones, len(zones))
        zone = self._turns.pop()
        return [name for name in self._healthy() if self._nodes.zone_of(name) == zone]

    def _can_survive(self) -> bool:
        zones, copies = [*map(self._nodes.zone_of, self.cluster.names)], self._nodes.replication
        return sum(min(zones.count(zone), (copies - 1) // 2) for zone in {*zones}) >= copies

    def _is_served(self) -> bool:
        """Only a leader with a running majority counts: any other is about to step down."""
        running = self.cluster.running()
        rows = self.cluster.get(running[0], "/v1/shards")["shards"]
        return all(
            machine_of(row["leader"] or "") in running
            and 2 * sum(machine_of(each["node"]) in running for each in row["replicas"])
            > len(row["replicas"])
            for row in (*rows, self.cluster.get(running[0], "/v1/shards/meta"))
        )
