"""Faults of processes: killed, stopped, frozen."""

import random
from collections.abc import Callable

from chaos.faults.nemesis import Fault, Nemesis
from chaos.targets.cluster import Cluster, TargetError


class Kill(Nemesis):
    """SIGKILL of one node, started again when the fault ends."""

    kind = "kill"

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._before: dict[str, int] = {}

    def begin(self, now_s: float) -> Fault | None:
        victims = self._victims()
        if not victims:
            return None
        for name in victims:
            self._before[name] = self.cluster.pid(name)
        for name in victims:
            self._kill(name)
        return self._fault(now_s, *victims)

    def _kill(self, name: str) -> None:
        self.cluster.kill(name)

    def _victims(self) -> list[str]:
        name = self._any()
        return [name] if name else []

    def end(self, fault: Fault, now_s: float) -> None:
        for name in fault.nodes:
            if self.cluster.is_running(name) or name not in self.cluster.names:
                continue
            self.cluster.start(name)
            if self.cluster.pid(name) != self._before[name]:
                fault.effects += 1
        fault.proof = f"{fault.effects} processes replaced by new ones"
        fault.ended = now_s


class KillLeader(Kill):
    """SIGKILL of a node that leads."""

    kind = "kill-leader"

    def _victims(self) -> list[str]:
        name = self._leader()
        return [name] if name else []


class KillAll(Kill):
    """SIGKILL of every node at the same moment."""

    kind = "kill-all"

    def _victims(self) -> list[str]:
        return self._healthy()


class Stop(Kill):
    """SIGTERM and a clean stop of one node, started again when the fault ends."""

    kind = "stop"

    def begin(self, now_s: float) -> Fault | None:
        name = self._any()
        if name is None or not self.cluster.is_serving(name):
            return None  # a process that is still starting has no SIGTERM handler yet
        self._before[name] = self.cluster.pid(name)
        fault = self._fault(now_s, name)
        code = self.cluster.stop(name)
        if code:
            raise TargetError(f"{name} ended with {code} when asked to stop\n{self.cluster.last_words()}")
        return fault


class Pause(Nemesis):
    """SIGSTOP of one node: its connections stay open, and it does not notice the time passing."""

    kind = "pause"

    def begin(self, now_s: float) -> Fault | None:
        name = self._victim()
        if name is None:
            return None
        self.cluster.pause(name)
        return self._fault(now_s, name)

    def _victim(self) -> str | None:
        return self._any()

    def end(self, fault: Fault, now_s: float) -> None:
        (name,) = fault.nodes
        if self.cluster.is_running(name):
            proof = self.cluster.pause_evidence(name)
            fault.effects = int(bool(proof))
            fault.proof = f"{proof or 'it ran'} for {now_s - fault.begun:.1f} s"
            self.cluster.resume(name)
        fault.ended = now_s


class PauseLeader(Pause):
    """SIGSTOP of a node that leads."""

    kind = "pause-leader"

    def _victim(self) -> str | None:
        return self._leader()


NEMESES: dict[str, Callable[[Cluster, random.Random], Nemesis]] = {
    kind.kind: kind for kind in (Kill, KillLeader, KillAll, Stop, Pause, PauseLeader)
}


def heal(cluster: Cluster) -> None:
    """Start stopped nodes and resume paused ones. Must be called on the main thread (`Cluster.start`)."""
    for name in list(cluster.names):
        if not cluster.is_running(name):
            cluster.start(name)
        elif cluster.is_paused(name):
            cluster.resume(name)
