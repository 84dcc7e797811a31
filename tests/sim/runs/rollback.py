"""Disks are set back to older copies (`faults/rollbacks.py`), between faults of processes and of the network.

    python -m tests.sim --rollback --seeds 1-20

Shards have three or five replicas, and some move or split meanwhile. The verdict is that of any other seed.
`--cores` rolls back machines with several nodes.
"""

from random import Random
from typing import Any

from kvstore.node.features import SUPPORTED
from kvstore.types import NodeId
from tests.sim.clients.caller import Caller
from tests.sim.clients.crowd import Stage, gather
from tests.sim.faults.rollbacks import Rollbacks
from tests.sim.runs.cluster_changes import ClusterChanges
from tests.sim.runs.scenario import Scenario
from tests.sim.world.shape import Shape

FAULTS = ("kill", "power_loss", "power_loss_all", "pause", "partition", "bad_network", "transfer")
CLIENTS = ("registers", "groups", "transactions")
THINK_S = 0.6
SHAPES = (Shape(3, 3), Shape(3, 3), Shape(4, 3), Shape(5, 3), Shape(5, 5), Shape(6, 5))


class Rollback(Scenario):
    def __init__(self, seed: int, **how: Any) -> None:
        super().__init__(seed, **how)
        can_move = len(self.cluster.machines) > self.cluster.config.replication
        drawn = (*FAULTS, *["move"] * 3 * can_move)
        self.aim = self.aim._replace(faults=drawn if self.aim.faults is None else self.aim.faults)
        self.faults.keep_to(self.aim.faults)
        self.newcomer.is_on = self.upgrade.is_on = False
        for machine in self.cluster.machines.values():
            machine.supported = SUPPORTED
        self.cluster.think_s = THINK_S
        self._rollbacks = Rollbacks(self, self._cut_power)

    def _shape(self, plain_counts: tuple[int, ...]) -> Shape:
        return Shape.plain(self.aim.nodes) if self.aim.nodes else self.rng.choice(SHAPES)

    def _make_clients(self, stage: Stage) -> list[Caller]:
        return gather(stage, CLIENTS if self.aim.clients is None else self.aim.clients)

    def _make_changes(self, rng: Random) -> ClusterChanges:
        """Only splits, because a shard with one replica loses what its disk forgets."""
        return ClusterChanges(self.faults, rng, {"shards": [2 * self.cluster.shard_map.count]})

    def _start(self, name: NodeId) -> None:
        if name not in self._rollbacks.held:
            super()._start(name)

    def _cut_power(self, name: NodeId) -> None:
        if name in self.cluster.processes:
            self.cluster.kill(name, power_loss=True)

    def _run_with_faults(self) -> None:
        self._rollbacks.begin()
        super()._run_with_faults()
        self._rollbacks.finish()
