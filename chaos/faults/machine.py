"""Faults of a node's machine: slow, full and failing disks, power loss, and clock changes.

They need root. Disks are tampered with by strace (`injection.py`) or are separate loop devices (`disks.py`).
A time namespace shifts the monotonic clock of a restarted node; wall clocks jump while the node runs
(`clocks.py`).
"""

import os
import random
import time
from collections.abc import Callable
from pathlib import Path

from chaos.faults.clocks import FakedClocks
from chaos.faults.disks import LoopDisk
from chaos.faults.injection import Injection
from chaos.faults.nemesis import Fault, Nemesis
from chaos.faults.processes import Kill
from chaos.targets.cluster import TargetError
from chaos.targets.local import LocalCluster

DISK_BYTES = 2 << 30
LEFT_BYTES = 200 << 20
"""Below the default of `storage.free_bytes_min`."""
EXIT_S = 20.0


class SlowDisk(Nemesis):
    """Every sync of one node takes long: sometimes longer than the election timeout."""

    kind = "slow-disk"

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._open: dict[int, Injection] = {}

    def begin(self, now_s: float) -> Fault | None:
        name = self._any()
        if name is None:
            return None
        delay_ms = self.rng.choice([50, 300, 1500])
        record = self.cluster.directory / name / f"strace-{len(self.faults)}"
        # `delay_exit` is in microseconds. The data is synced, but the call returns late.
        injection = Injection(self.cluster.pid(name), "fdatasync", f"delay_exit={delay_ms * 1000}", record)
        try:
            injection.begin()
        except OSError:
            return None  # another fault stopped the node meanwhile
        fault = self._fault(now_s, name)
        fault.proof = f"syncs delayed by {delay_ms} ms"
        self._open[id(fault)] = injection
        return fault

    def has_taken_effect(self, fault: Fault) -> bool:
        return self._open[id(fault)].effects > 0

    def end(self, fault: Fault, now_s: float) -> None:
        injection = self._open.pop(id(fault))
        injection.end()
        fault.effects = injection.effects
        fault.proof = f"{fault.effects} {fault.proof}"
        fault.ended = now_s


class FailDisk(Nemesis):
    """Syncs of one node fail, and the node must exit. It is restarted when the fault ends."""

    kind = "fail-disk"

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._processes = cluster

    def begin(self, now_s: float) -> Fault | None:
        name = self._any()
        if name is None or len(self._healthy()) < len(self.cluster.names):
            return None  # with another node down, this fault would only halt the cluster
        record = self.cluster.directory / name / f"strace-failing-{len(self.faults)}"
        injection = Injection(self.cluster.pid(name), "fdatasync", "error=EIO", record)
        try:
            injection.begin()
        except OSError:
            return None  # the node is already being traced, or has just exited
        try:
            fault = self._fault(now_s, name)
            # Wait for the node's next sync.
            deadline = time.monotonic() + EXIT_S
            while not injection.effects and time.monotonic() < deadline:
                time.sleep(0.05)
            if not injection.effects:
                fault.proof = "the node synced nothing meanwhile"
                return fault
            code = self._processes.wait_for_exit(name, EXIT_S)
        finally:
            injection.end()
        if code == 0:
            raise TargetError(f"{name} ended with code 0 after a failed sync")
        fault.effects = injection.effects
        fault.proof = f"{fault.effects} failed syncs, the node ended with {code}"
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        for name in fault.nodes:
            if not self.cluster.is_running(name):
                self.cluster.start(name)
        fault.ended = now_s


class PoweredCluster:
    """Gives each node of a cluster a disk of its own, which can be filled, or lose its power."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.of = {name: LoopDisk(cluster.directory / "disks" / name, DISK_BYTES) for name in cluster.names}
        for name, disk in self.of.items():
            cluster.data[name] = disk.path / "data"

    def close(self) -> None:
        for disk in self.of.values():
            disk.close()


class Power(Nemesis):
    """All nodes lose power at the same moment, and with it all unsynced data."""

    kind = "power"
    disks: PoweredCluster

    def begin(self, now_s: float) -> Fault | None:
        fault = self._fault(now_s, *self.cluster.names)
        for disk in self.disks.of.values():
            disk.cut_power()
        fault.effects = sum(_is_dead(disk.path) for disk in self.disks.of.values())
        fault.proof = f"{fault.effects} disks refused writes"
        for name in self.cluster.running():
            self.cluster.kill(name)
        for disk in self.disks.of.values():
            disk.restore_power()
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        for name in fault.nodes:
            if not self.cluster.is_running(name):
                self.cluster.start(name)
        fault.ended = now_s


class FullDisk(Nemesis):
    """Another file fills the disk of one node, or of all: nearly, or to the last byte."""

    kind = "full-disk"
    disks: PoweredCluster
    is_alone = False

    def begin(self, now_s: float) -> Fault | None:
        name = self._leader()
        if name is None:
            return None
        names = self.cluster.names if self.rng.random() < 0.25 else [name]
        # A node cannot start on a disk with nothing left, so that is for runs in which none is restarted.
        left_bytes = self.rng.choice([0, LEFT_BYTES]) if self.is_alone else LEFT_BYTES
        fault = self._fault(now_s, *names)
        free = max(self.disks.of[each].fill(left_bytes) for each in names)
        fault.proof = f"with {free >> 20} MiB free"
        return fault

    def has_taken_effect(self, fault: Fault) -> bool:
        fault.effects = max(fault.effects, sum(map(self._says_full, fault.nodes)))
        return fault.effects > 0

    def _says_full(self, name: str) -> bool:
        try:
            return not self.cluster.is_paused(name) and self.cluster.metrics(name)["kv_disk_full"] > 0
        except OSError:
            return False

    def end(self, fault: Fault, now_s: float) -> None:
        for name in fault.nodes:
            self.disks.of[name].empty()
        fault.proof = f"{fault.effects} nodes reported a full disk {fault.proof}"
        fault.ended = now_s


class Clock(Kill):
    """A node is killed and comes back on a monotonic clock that is ahead of or behind its old one."""

    kind = "clock"

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._processes = cluster

    def end(self, fault: Fault, now_s: float) -> None:
        (name,) = fault.nodes
        uptime_s = float(Path("/proc/uptime").read_text().split()[0])
        shift_s = int(self.rng.choice([-0.5 * uptime_s, 60, 3_600, 86_400 * 30]))
        self._processes.prefix[name] = [
            "unshare", "--time", f"--boottime={shift_s}", f"--monotonic={shift_s}", "--fork", "--kill-child",
        ]  # fmt: skip
        super().end(fault, now_s)
        fault.proof = f"{fault.proof}, clock shifted by {shift_s} s"


class ClockJump(Nemesis):
    """The wall clock of a running node jumps forward or backward, and later returns."""

    kind = "clock-jump"
    clocks: FakedClocks

    def begin(self, now_s: float) -> Fault | None:
        name = self._any()
        if name is None or not self.clocks.has(name) or not self.cluster.is_serving(name):
            return None
        shift_s = self.rng.choice([-86_400, -3_600, 3_600, 86_400 * 30])
        fault = self._fault(now_s, name)
        self.clocks.move(name, shift_s)
        fault.effects = int(self.clocks.is_moved(name, shift_s))
        fault.proof = f"its date {'moved' if fault.effects else 'did not move'} by {shift_s} s"
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        for name in fault.nodes:
            self.clocks.move(name, 0)
        fault.ended = now_s


def _is_dead(directory: Path) -> bool:
    try:
        probe = os.open(directory / "probe", os.O_WRONLY | os.O_CREAT)
        try:
            os.write(probe, b"x")
            os.fsync(probe)
        finally:
            os.close(probe)
    except OSError:
        return True
    return False


MACHINE_NEMESES: dict[str, Callable[[LocalCluster, random.Random], Nemesis]] = {
    kind.kind: kind for kind in (SlowDisk, FailDisk, FullDisk, Power, Clock, ClockJump)
}
