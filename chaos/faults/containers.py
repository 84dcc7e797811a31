"""Faults of containers: a container loses its whole network, or only its peers."""

import os
import random
import re
import shutil
from collections.abc import Callable

from chaos.faults.nemesis import Fault, Nemesis
from chaos.targets.cluster import ToolError
from chaos.targets.compose import ComposeCluster, docker, run_tool


class Unplug(Nemesis):
    """A container loses its network, peers and clients alike, and gets it back."""

    kind = "unplug"

    def __init__(self, cluster: ComposeCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._containers = cluster

    def begin(self, now_s: float) -> Fault | None:
        name = self._any()
        if name is None or not self._containers.networks(name):
            return None
        network = self._containers.network_of_project()
        docker("network", "disconnect", network, self._containers.containers[name])
        fault = self._fault(now_s, name)
        fault.effects = int(not self._containers.networks(name))
        fault.proof = "the container had no network" if fault.effects else "it still had a network"
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        (name,) = fault.nodes
        network = self._containers.network_of_project()
        # The other nodes resolve this node by the alias.
        docker("network", "connect", "--alias", name, network, self._containers.containers[name])
        fault.ended = now_s


class Isolate(Nemesis):
    """A leader's container loses its peers, not its clients, by iptables in its own namespace."""

    kind = "isolate"

    def __init__(self, cluster: ComposeCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._containers = cluster

    def begin(self, now_s: float) -> Fault | None:
        name = self._leader()
        if name is None:
            return None
        others = [self._containers.address(other) for other in self.cluster.names if other != name]
        fault = self._fault(now_s, name)
        # All links at once, or the clients are stuck at the first cut before the leader is alone.
        if peers := ",".join(filter(None, others)):
            self._iptables(name, "--append", "OUTPUT", "--destination", peers, "--jump", "DROP")
            self._iptables(name, "--append", "INPUT", "--source", peers, "--jump", "DROP")
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        (name,) = fault.nodes
        fault.ended = now_s
        try:
            listing = self._iptables(name, "--list", "--verbose", "--numeric", "--exact")
            self._iptables(name, "--flush", "INPUT")
            self._iptables(name, "--flush", "OUTPUT")
        except ToolError:
            fault.proof = "its rules went with its container, which another fault ended"
            return
        fault.effects = sum(int(packets) for packets in re.findall(r"(?m)^\s*(\d+)\s+\d+\s+DROP\s", listing))
        fault.proof = f"{fault.effects} packets dropped"

    def _iptables(self, name: str, *arguments: str) -> str:
        inside = ["nsenter", f"--net=/proc/{self.cluster.pid(name)}/ns/net"]
        return run_tool([*inside, "iptables", "--wait", *arguments], dict(os.environ))


COMPOSE_NEMESES: dict[str, Callable[[ComposeCluster, random.Random], Nemesis]] = {
    kind.kind: kind for kind in (Unplug, Isolate)
}


def can_isolate() -> str | None:
    """The missing requirement, or None if iptables rules can be set inside containers."""
    if os.geteuid():
        return "needs root for the namespaces of containers"
    missing = [tool for tool in ("nsenter", "iptables") if shutil.which(tool) is None]
    return f"needs {', '.join(missing)}" if missing else None
