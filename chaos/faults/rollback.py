"""An older copy of a node's data directory is started in its place. It is not part of `--nemesis all`."""

import random
import shutil
import time
from contextlib import suppress

from chaos.faults.nemesis import Fault, Nemesis
from chaos.targets.cluster import TargetError
from chaos.targets.local import LocalCluster

AGE_S = 4.0
"""The peers have heard the node's later marks after this time."""
EXIT_S = 15.0


class OldDisk(Nemesis):
    """A node starts from an older copy of its disk, and later from a new copy of the newest."""

    kind = "old-disk"

    def __init__(self, cluster: LocalCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._nodes = cluster

    def begin(self, now_s: float) -> Fault | None:
        if (name := self._any()) is None:
            return None
        data = self._nodes.data[name]
        old, newest = data.with_name("old"), data.with_name("newest")
        self.cluster.pause(name)
        shutil.copytree(data, old)
        self.cluster.resume(name)
        time.sleep(AGE_S)
        self.cluster.kill(name)
        shutil.copytree(data, newest)
        shutil.rmtree(data)
        old.rename(data)
        fault = self._fault(now_s, name)
        self.cluster.start(name)
        # The copy waits instead if the peers that know better are down.
        with suppress(TargetError):
            self._nodes.wait_for_exit(name, EXIT_S)
        fault.effects = len(list(data.rglob("refused")))
        fault.proof = f"{fault.effects} directories refused as older copies"
        if self.cluster.is_running(name):
            self.cluster.kill(name)
        shutil.rmtree(data)
        newest.rename(data)
        return fault

    def end(self, fault: Fault, now_s: float) -> None:
        (name,) = fault.nodes
        if not self.cluster.is_running(name):
            self.cluster.start(name)
        fault.ended = now_s
