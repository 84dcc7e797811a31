"""The interface of faults: each can begin and end, names its nodes, and has evidence of its effect.

A fault without effect silently makes a run worthless, so the evidence is always measured: a new process id
for a kill, the kernel's process state for a pause, the count of dropped packets for a cut.
"""

import random
from dataclasses import dataclass, field

from chaos.targets.cluster import Cluster
from kvstore.types import machine_of


@dataclass
class Fault:
    """One occurrence of a fault. Times use the same clock as the history."""

    kind: str
    nodes: list[str]
    begun: float
    ended: float = 0.0
    effects: int = 0
    """The count of measured effects; 0 means that the fault had none. `proof` describes what was counted."""
    proof: str = ""


@dataclass
class Nemesis:
    """One kind of fault. `begin` may block and is called on a thread; `end` is called on the main thread,
    must be quick, and must leave the cluster as it was before."""

    cluster: Cluster
    rng: random.Random
    faults: list[Fault] = field(default_factory=list)
    kind = ""

    def begin(self, now_s: float) -> Fault | None:
        """Inject the fault. None if other faults have left no suitable node. Raises TargetError if a node
        misbehaves, and OSError if a tool fails."""
        raise NotImplementedError

    @property
    def is_finished(self) -> bool:
        """Whether the nemesis has done the least that a run needs. Until then, the run is prolonged."""
        return bool(self.faults)

    def has_taken_effect(self, fault: Fault) -> bool:
        """Whether the fault has had an effect yet. The run prolongs a fault until it has."""
        return True

    def end(self, fault: Fault, now_s: float) -> None:
        raise NotImplementedError

    def settle(self, timeout_s: float) -> None:
        """Wait, after the last fault, for all work that this nemesis started. May block. Raises TargetError
        on timeout."""

    def _fault(self, now_s: float, *nodes: str) -> Fault:
        fault = Fault(self.kind, list(nodes), now_s)
        self.faults.append(fault)
        return fault

    def _healthy(self) -> list[str]:
        """The nodes that are running and not paused."""
        return [name for name in self.cluster.running() if not self.cluster.is_paused(name)]

    def _any(self) -> str | None:
        healthy = self._healthy()
        return self.rng.choice(healthy) if healthy else None

    def _leader(self) -> str | None:
        """The machine that leads some shard."""
        machines = {machine_of(node) for node in self.cluster.leaders().values() if node}
        leading = sorted(machines.intersection(self._healthy()))
        return self.rng.choice(leading) if leading else self._any()
