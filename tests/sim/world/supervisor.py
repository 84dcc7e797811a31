"""Stands in for `kvstored --cores`: runs the main node, and a node for each core directory of a member.

Each extra node has an entry in `SimCluster.machines`, with the disk and the clock of its main node. A power
cut at any of them ends them all, until `start` is called.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random

from kvstore.base.config.cores import config_of_core, with_cores
from kvstore.errors import Fatal
from kvstore.node.boot.identity import DirectoryIdentity
from kvstore.node.cores.directories import directory_of, extra_cores, identity_of
from kvstore.types import META_SHARD, NodeId, machine_of
from kvstore.wire.boot_messages import REMOVED
from tests.sim.checks.at_rest import desired_nodes_of
from tests.sim.world.cluster import DATA, Machine, SimCluster
from tests.sim.world.shared_disk import SharedDisk

CHECK_S = 0.25


class Supervisor:
    def __init__(self, cluster: SimCluster, name: NodeId, start_node: Callable[[NodeId], object]) -> None:
        """Takes over a founder's machine before its first start."""
        self._cluster = cluster
        self._start_node = start_node
        self._main = cluster.machines[name]
        self._disk = SharedDisk(Random(f"{cluster.world.seed}/disk/{name}"), self.stop)
        self._main.files = self._disk.view()
        self.name = name
        self.files = self._disk.view()
        """For the supervisor and the test, so that faults meant for a node do not hit them."""
        self.count = 1
        self.is_on = self.is_gone = False
        self.held: set[NodeId] = set()
        """Nodes that are not started for now."""
        self._check_periodically()

    def start(self) -> None:
        if not self.is_on and not self.is_gone:
            self.is_on = True
            self._config = with_cores(self._cluster.config, self.name, self.count)
            is_single = self.count == 1 and not extra_cores(self.files, DATA)
            self._main.config = self._config if is_single else config_of_core(self._config, self.name, 1)
        self._check()

    def stop(self) -> None:
        self.is_on = False
        for node in filter(self._cluster.processes.__contains__, self.nodes()):
            self._cluster.kill(node, power_loss=False)

    def restart(self, count: int) -> None:
        self.stop()
        self.count = count
        self.start()

    def lose(self) -> None:
        """Take the machine out of the simulation for good."""
        self.stop()
        self.is_gone = True
        for node in self.nodes():
            del self._cluster.machines[node]

    def nodes(self) -> list[NodeId]:
        return sorted(node for node in self._cluster.machines if machine_of(node) == self.name)

    def _check_periodically(self) -> None:
        self._cluster.world.after(CHECK_S, self._check_periodically)
        self._check()

    def _check(self) -> None:
        if not self.is_on:
            return
        machines, processes = self._cluster.machines, self._cluster.processes
        if self.name not in processes and (main := self._identity(1)) and main.stage == REMOVED:
            self.lose()
            return
        members = {self.name: 1}
        for core in extra_cores(self.files, DATA):
            if (identity := self._identity(core)) and identity.is_member:
                members[identity.node] = core
        for node in {*self.nodes()} - members.keys() - processes.keys():
            del machines[node]
        for node, core in members.items():
            if node not in machines:
                machines[node] = self._machine_for(core)
            if self.is_on and node not in processes and node not in self.held:
                if core > 1:
                    machines[node].config = config_of_core(self._config, node, core)
                self._start_node(node)

    def _identity(self, core: int) -> DirectoryIdentity | None:
        with suppress(Fatal):
            return identity_of(self.files, DATA, core, self.name)
        return None

    def _machine_for(self, core: int) -> Machine:
        machine, main = Machine(self._disk.view()), self._main
        machine.data, machine.disk = directory_of(DATA, core), main.disk
        machine.clock_rate, machine.clock_offset = main.clock_rate, main.clock_offset
        return machine

    def unrest(self) -> Iterator[str]:
        """Describe how the machine differs from one with a node on each core, and evenly spread replicas."""
        process, nodes = self._cluster.processes.get(self.name), self.nodes()
        if process is None:
            return
        known = [self.name, *process.node.cluster_map.extras_of(self.name)]
        cores = [1, *extra_cores(self.files, DATA)]
        if known != nodes or len(nodes) != self.count or cores != [*range(1, self.count + 1)]:
            yield f"{self.name} has {self.count} cores, the members {known}, and runs {nodes} in {cores}"
        if problem := process.node.member.extra_nodes.problem:
            yield problem
        desired = desired_nodes_of(self._cluster)
        held = Counter(node for shard in desired if shard != META_SHARD for node in desired[shard])
        counts = [held[node] for node in nodes]
        if max(counts) > min(counts) + 1:
            yield f"the cores of {self.name} hold {counts} replicas"
