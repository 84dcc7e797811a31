"""One node with one shard becomes five nodes with three copies of 16 shards, while nodes die and links are
cut. All kinds of clients run meanwhile, and the verdict is that of any other seed (`scenario.py`).

    python -m tests.sim --from-one-node --seeds 1-20
"""

from random import Random
from typing import Any

from msgspec.structs import replace

from kvstore.base.config.settings import PlacementSettings
from kvstore.types import NodeId
from tests.sim.checks.at_rest import unrest
from tests.sim.clients.crowd import Stage
from tests.sim.runs.cluster_changes import ClusterChanges
from tests.sim.runs.scenario import HEAL_S, Scenario
from tests.sim.world.cluster import SimCluster

SHARDS = 16
NEW_NODES = [NodeId(f"n{number}") for number in range(2, 6)]
FAULTS = {"kill": 2, "power_loss": 1, "torn_write": 1, "partition": 1, "one_way_cut": 1, "pair_cut": 1}
GAP_S = (1.0, 4.0)
MORE_FAULTS_S = 120.0
THINK_S = 0.8
JOIN_AGAIN_S = 2.0


class FromOneNode(Scenario):
    def __init__(self, seed: int, **how: Any) -> None:
        super().__init__(seed, **how)
        self.faults.profile, self.faults.weights, self.faults.gap_s = "plain", dict(FAULTS), GAP_S
        self.newcomer.is_on = False

    def _make_cluster(self) -> SimCluster:
        cluster = SimCluster(self.world, nodes=1, shards=1, replication=1)
        placement = PlacementSettings(moves_max=4, down_s=2.0, replace_s=30.0, transfer_s=2.0)
        cluster.config = replace(cluster.config, placement=placement)
        cluster.think_s = THINK_S
        return cluster

    def _make_stage(self) -> Stage:
        return Stage(self.cluster, self.history, splits=True, has_all_kinds=True)

    def _make_changes(self, rng: Random) -> ClusterChanges:
        # The cluster refuses three copies until it has three members.
        goals = {"shards": [*rng.choice(((), (2,), (4,))), SHARDS], "replication": [3]}
        return ClusterChanges(self.faults, rng, goals)

    def _run_with_faults(self) -> None:
        """The faults go on until the last shard is sealed."""
        for name in NEW_NODES:
            self.world.after(self.rng.uniform(0, self.fault_s / 2), self._join, name)
        super()._run_with_faults()
        self.world.run_while(lambda: self.cluster.shard_map.count < SHARDS, MORE_FAULTS_S, 0.1)

    def _join(self, name: NodeId) -> None:
        def answered(status: int) -> None:
            if name in self.cluster.machines:
                self.cluster.more_nodes.append(name)

        if name not in self.cluster.machines:
            self.world.after(JOIN_AGAIN_S, self._join, name)
            self.cluster.join(name, self.rng.choice(self.cluster.node_ids()), answered)

    def _check_outcome(self) -> None:
        super()._check_outcome()
        self.world.run_while(lambda: bool(unrest(self.cluster)), HEAL_S, 0.1)
        self.failures += unrest(self.cluster)
        if len(self.cluster.processes) != 1 + len(NEW_NODES):
            self.failures.append(f"only {sorted(self.cluster.processes)} run in the end")
