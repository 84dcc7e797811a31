"""Faults of machines with several cores: a node or the supervisor dies, or the number of cores changes.

With `--cores`, all other faults strike whole machines. `slow-disk`, `fail-disk`, `clock` and `grow` are
refused, and left out of `--nemesis all`. After healing, each machine must have one running member for each
core, and at most one replica of each shard. A node that outlives its supervisor is a violation. So is one
that crashes or hangs, in a run without `power` and `full-disk`.
"""

import os
import random
import re
import signal
from collections.abc import Callable

from chaos.faults.nemesis import Fault, Nemesis
from chaos.faults.processes import Kill
from chaos.targets.local import CORES_MAX, LocalCluster
from kvstore.types import machine_of


class KillMain(Nemesis):
    """SIGKILL of a machine's main node, which its supervisor must restart."""

    kind = "kill-main"
    is_for_main = True

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._machines = cluster
        self._killed_pid = 0

    def begin(self, now_s: float) -> Fault | None:
        victims = [
            (node, pid)
            for name in self._healthy()
            for node, pid in sorted(_supervised(self._machines, name).items())
            if (node == name) == self.is_for_main
        ]
        if not victims:
            return None
        node, self._killed_pid = self.rng.choice(victims)
        os.kill(self._killed_pid, signal.SIGKILL)
        return self._fault(now_s, node)

    def has_taken_effect(self, fault: Fault) -> bool:
        (node,) = fault.nodes
        pid = self._machines.node_pids(machine_of(node)).get(node)
        if pid != self._killed_pid:
            fault.effects = 1
            fault.proof = f"process {self._killed_pid} " + (f"was replaced by {pid}" if pid else "ended")
        # Another fault may have stopped the supervisor.
        return pid not in (None, self._killed_pid) or machine_of(node) not in self._healthy()

    def end(self, fault: Fault, now_s: float) -> None:
        self.has_taken_effect(fault)
        fault.ended = now_s


class KillExtra(KillMain):
    """SIGKILL of one extra node, which its supervisor must restart."""

    kind = "kill-extra"
    is_for_main = False


class KillSupervisor(Kill):
    """SIGKILL of a supervisor alone. None of its nodes may outlive it."""

    kind = "kill-supervisor"
    cluster: LocalCluster

    def _victims(self) -> list[str]:
        names = [name for name in self._healthy() if _supervised(self.cluster, name)]
        return [self.rng.choice(names)] if names else []

    def _kill(self, name: str) -> None:
        self.cluster.kill_supervisor(name)


class ChangeCores(Kill):
    """A machine is killed, and comes back with another number of cores: from 1 to one more than at first."""

    kind = "change-cores"
    cluster: LocalCluster

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._counts = range(1, min(max(cluster.cores.values()) + 1, CORES_MAX) + 1)

    def _kill(self, name: str) -> None:
        super()._kill(name)
        cores = self.cluster.cores
        cores[name] = self.rng.choice([count for count in self._counts if count != cores[name]])

    def end(self, fault: Fault, now_s: float) -> None:
        super().end(fault, now_s)
        fault.proof += f", with --cores {self.cluster.cores[fault.nodes[0]]}"


CORE_NEMESES: dict[str, Callable[[LocalCluster, random.Random], Nemesis]] = {
    kind.kind: kind for kind in (KillMain, KillExtra, KillSupervisor, ChangeCores)
}


def crashes_in(log: str) -> list[str]:
    """The nodes that failed by themselves. Their supervisor restarts them so fast that only its log tells."""
    return re.findall(r"node \S+ (?:exited with [1-9]\d*|was ended by signal (?!9\b)\d+|has hung)", log)


def _supervised(cluster: LocalCluster, name: str) -> dict[str, int]:
    """A machine with one node has no supervisor."""
    return {node: pid for node, pid in cluster.node_pids(name).items() if pid != cluster.pid(name)}
