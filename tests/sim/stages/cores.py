"""A scripted cluster whose machines have several cores."""

from typing import Any

import msgspec

from kvstore.types import NodeId
from tests.sim.checks.at_rest import unrest
from tests.sim.checks.durability import Durability
from tests.sim.runs.growth import quick
from tests.sim.stages.script import N1, Script
from tests.sim.world.supervisor import Supervisor

CORES = "/data/cores"
REST_S = 25.0
"""Less than `placement.replace_s`, so that no story ends well only because a silent node is replaced."""


class Machines(Script):
    """Founds a cluster with these numbers of cores, and writes some keys."""

    def __init__(self, *counts: int, shards: int = 2, seed: int = 2) -> None:
        super().__init__(nodes=len(counts), shards=shards, edit=quick, seed=seed)
        self.cluster.on_process = Durability(self.violations).watch
        self.of = {name: Supervisor(self.cluster, name, self.try_to_start) for name in self.cluster.machines}
        for supervisor, count in zip(self.of.values(), counts, strict=True):
            supervisor.restart(count)
        self.run_until(self.cluster.has_all_leaders, 15.0, "every shard has a leader")
        self.written = self.fill(N1, 8)

    def unrest(self) -> list[str]:
        return [each for machine in self.of.values() for each in machine.unrest()] or unrest(self.cluster)

    def rest(self) -> Machines:
        """Wait until all changes have ended, and check the invariants and the keys."""
        self.world.run_while(lambda: bool(self.unrest()), REST_S, 0.2)
        self.check()
        assert not self.unrest(), self.unrest()
        assert self.values(max(self.cluster.processes), self.written) == self.written
        return self

    def order(self, method: str, target: str, at: NodeId = N1) -> tuple[int, Any]:
        answer = self.ask(at, method, target.replace("+", "%2B"))
        return answer.status, msgspec.json.decode(answer.body)

    def members(self, at: NodeId = N1) -> list[NodeId]:
        return self.process(at).node.cluster_map.present()

    def directories(self, machine: NodeId = N1) -> list[str]:
        files = self.of[machine].files
        return files.list(CORES) if files.exists(CORES) else []

    def replica_count(self, machine: NodeId) -> int:
        return sum(len(self.process(node).node.host.replicas) for node in self.of[machine].nodes())

    def failed_checks(self, node: NodeId) -> dict[str, str]:
        return {
            each.name: each.detail for each in self.process(node).node.health.readiness() if not each.is_ok
        }

    def warning(self, node: NodeId = N1) -> str:
        return dict(self.process(node).node.health.troubles()).get("cores", "")
