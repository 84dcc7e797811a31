"""All targets and nemeses, and which combinations are supported."""

import random
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from chaos.faults.absence import Away
from chaos.faults.clocks import FakedClocks, can_fake_clocks
from chaos.faults.containers import COMPOSE_NEMESES, Isolate, can_isolate
from chaos.faults.cores import CORE_NEMESES
from chaos.faults.disks import can_mount
from chaos.faults.growth import Grow, Split
from chaos.faults.injection import can_inject
from chaos.faults.machine import MACHINE_NEMESES, Clock, ClockJump, FullDisk, Power, PoweredCluster
from chaos.faults.members import Resize
from chaos.faults.nemesis import Nemesis
from chaos.faults.network import NETWORK_NEMESES
from chaos.faults.processes import NEMESES
from chaos.faults.rollback import OldDisk
from chaos.faults.rot import SETTINGS as ROT_SETTINGS
from chaos.faults.rot import FlipBits, WrongValue
from chaos.faults.zones import KillZone
from chaos.targets.cluster import Cluster
from chaos.targets.compose import ComposeCluster, can_compose
from chaos.targets.local import LocalCluster, plant
from chaos.targets.network import NetworkedCluster, can_make_networks

TARGETS = ("local", "hosts", "netns", "compose")
"""local: processes on loopback. hosts: processes in network namespaces with veth pairs and a bridge, with
faults from iptables, NFQUEUE and tbf. netns: the same on a user-space switch, which needs fewer kernel
features. compose: the containers of docker-compose.yml."""

NETWORKS = {"hosts": "chaos.targets.bridge", "netns": "chaos.targets.switch"}

_BY_STRACE = ("slow-disk", "fail-disk")
_ON_OWN_DISKS = (Power.kind, FullDisk.kind)
_EVERYWHERE: dict[str, Callable[[Cluster, random.Random], Nemesis]] = {**NEMESES, Split.kind: Split}
_NOT_WITH_GROW = (Resize.kind, Split.kind, Power.kind, FullDisk.kind, ClockJump.kind)
"""These change the same numbers, or prepare only the nodes that exist at the start."""
_NOT_WITH_CORES = (*_BY_STRACE, Clock.kind, Grow.kind)
"""These take a machine for one process, or for one node."""
_OF_FILES = {FlipBits.kind: FlipBits, WrongValue.kind: WrongValue, Away.kind: Away, OldDisk.kind: OldDisk}
_OF_LOCAL_NODES: dict[str, Callable[[LocalCluster, random.Random], Nemesis]] = {
    Resize.kind: Resize,
    Grow.kind: Grow,
    **_OF_FILES,
    KillZone.kind: KillZone,
}


class Target:
    """The cluster of a run, with the disks that its nemeses need. Use as a context manager."""

    def __init__(
        self,
        kind: str,
        directory: Path,
        names: Sequence[str],
        nodes: int,
        shards: int,
        mutant: str = "",
        port: str = "http",
        cores: int | None = None,
        zones: Sequence[str] = (),
        replication: int | None = None,
    ) -> None:
        self.cluster: Cluster
        options: dict[str, Any] = {
            "shards": shards,
            "zones": zones,
            "replication": replication,
            "etcd": port == "etcd",
            "redis": port in ("redis", "sentinel"),
        }
        if _OF_FILES.keys() & names:
            options["settings"] = ROT_SETTINGS
        if kind == "compose":
            self.cluster = ComposeCluster(directory, nodes, shards, mutant)
        elif kind in NETWORKS:
            spare = max(0, Grow.NODES - nodes) if Grow.kind in names else 0
            self.cluster = NetworkedCluster(directory, nodes, NETWORKS[kind], spare, cores=cores, **options)
        else:
            self.cluster = LocalCluster(directory, nodes, cores=cores, **options)
        if mutant and isinstance(self.cluster, LocalCluster):
            plant(self.cluster, mutant)
        self._disks: PoweredCluster | None = None
        if {*_ON_OWN_DISKS} & {*names}:
            assert isinstance(self.cluster, LocalCluster), "containers have no disks of ours"
            self._disks = PoweredCluster(self.cluster)
        self._clocks: FakedClocks | None = None
        if ClockJump.kind in names:
            assert isinstance(self.cluster, LocalCluster), "containers have clocks of their own"
            self._clocks = FakedClocks(self.cluster)

    def nemeses(self, names: Sequence[str], rng: random.Random) -> list[Nemesis]:
        """Create the named nemeses for this cluster."""
        made: list[Nemesis] = []
        for name in names:
            if name in NETWORK_NEMESES:
                assert isinstance(self.cluster, NetworkedCluster), f"{name} needs the target hosts or netns"
                made.append(NETWORK_NEMESES[name](self.cluster, rng))
            elif name in COMPOSE_NEMESES:
                assert isinstance(self.cluster, ComposeCluster), f"{name} needs the target compose"
                made.append(COMPOSE_NEMESES[name](self.cluster, rng))
            elif name in _OF_LOCAL_NODES:
                assert isinstance(self.cluster, LocalCluster), f"{name} needs processes of ours"
                made.append(_OF_LOCAL_NODES[name](self.cluster, rng))
            elif name in MACHINE_NEMESES | CORE_NEMESES:
                assert isinstance(self.cluster, LocalCluster), f"{name} needs processes of ours"
                made.append((MACHINE_NEMESES | CORE_NEMESES)[name](self.cluster, rng))
            else:
                made.append(_EVERYWHERE[name](self.cluster, rng))
            if isinstance(made[-1], Power | FullDisk):
                assert self._disks is not None, "the target was made for other nemeses"
                made[-1].disks = self._disks
            if isinstance(made[-1], FullDisk | KillZone):
                made[-1].is_alone = len(names) == 1
            if isinstance(made[-1], ClockJump):
                assert self._clocks is not None, "the target was made for other nemeses"
                made[-1].clocks = self._clocks
        return made

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.cluster.close()
        if self._disks is not None:
            self._disks.close()


def faults_of(target: str) -> dict[str, Callable[..., Nemesis]]:
    """The nemeses that this target supports, by name."""
    if target == "compose":
        return {**_EVERYWHERE, **COMPOSE_NEMESES}
    own = {**_EVERYWHERE, **MACHINE_NEMESES, **CORE_NEMESES, Grow.kind: Grow, KillZone.kind: KillZone}
    return {
        **own,
        **(NETWORK_NEMESES if target in NETWORKS else {Resize.kind: Resize, **_OF_FILES}),
    }


def all_faults_of(target: str, cores: int | None = None, zones: Sequence[str] = ()) -> tuple[str, ...]:
    """The nemeses of `--nemesis all`. `grow` and those of files are for runs of their own."""
    left_out = {Grow.kind, *_OF_FILES, *(() if zones else [KillZone.kind])}
    return tuple(name for name in faults_of(target) if name not in left_out and _suits(name, cores))


def _suits(name: str, cores: int | None) -> bool:
    return name not in (_NOT_WITH_CORES if cores else CORE_NEMESES)


def misuse(names: Sequence[str], target: str, cores: int | None = None) -> str | None:
    """The reason why this target does not support these nemeses, or None if it does."""
    known = {**faults_of("local"), **faults_of("hosts"), **faults_of("compose")}
    unknown = [name for name in names if name not in known]
    if unknown:
        return f"unknown nemesis {', '.join(unknown)}; known: {', '.join(known)}"
    if cores and target == "compose":
        return "the target compose cannot have --cores; use --target local or hosts"
    if unsuited := ", ".join(name for name in names if not _suits(name, cores)):
        return f"--cores cannot be combined with {unsuited}" if cores else f"--cores is needed for {unsuited}"
    if Grow.kind in names and (clashing := [name for name in names if name in _NOT_WITH_GROW]):
        return f"grow cannot be combined with {', '.join(clashing)}"
    for name in names:
        if name not in faults_of(target):
            others = [other for other in ("local", "hosts", "compose") if name in faults_of(other)]
            return f"the target {target} cannot have {name}; use --target {' or '.join(others)}"
    return None


def missing_for(names: Sequence[str], target: str) -> str | None:
    """The tool or privilege that this machine lacks for these nemeses and this target, or None."""
    if target in NETWORKS and (missing := can_make_networks(target)):
        return f"the target {target} {missing}"
    if target == "compose" and (missing := can_compose()):
        return f"the target compose {missing}"
    for name in names:
        if name in _BY_STRACE and (missing := can_inject()):
            return f"{name} {missing}"
        if name == Isolate.kind and (missing := can_isolate()):
            return f"{name} {missing}"
        if name == ClockJump.kind and (missing := can_fake_clocks()):
            return f"{name} {missing}"
        if name in _ON_OWN_DISKS and (missing := can_mount()):
            return f"{name} {missing}"
    return None


def describe() -> str:
    """The help text that lists all nemeses."""
    lines = []
    for title, kinds in (
        ("on every target", _EVERYWHERE),
        ("of the machine (root; strace, loop devices, time namespaces, libfaketime)", MACHINE_NEMESES),
        ("of machines with several cores (--cores)", CORE_NEMESES),
        ("of zones (--zones)", {KillZone.kind: KillZone}),
        ("of the cluster's members (--target local)", {Resize.kind: Resize}),
        ("of the nodes' files (--target local)", _OF_FILES),
        ("of the cluster's size (--target local, hosts or netns)", {Grow.kind: Grow}),
        ("of the network (--target hosts or netns)", NETWORK_NEMESES),
        ("of containers (--target compose)", COMPOSE_NEMESES),
    ):
        lines.append(f"{title}:")
        lines += [f"  {name:<15} {(kind.__doc__ or '').splitlines()[0]}" for name, kind in kinds.items()]
    return "\n".join(lines)
