"""What the surviving disks held as committed must be served afterwards, or be put aside and named.

Putting aside is enough only for a replica that the recovery could not use: one that was damaged, or on a node
that was down and unknown to all others.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from typing import NamedTuple

from kvstore.files import join
from kvstore.node.boot.identity import FILE, decode_identity
from kvstore.node.disk.tablets import directory_of
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.machine import Machine
from kvstore.types import META_SHARD, NodeId, ShardId
from kvstore.wal.recovery import recover
from tests.sim.runs.bad_day import leases
from tests.sim.world.cluster import DATA, Process, SimCluster


class Holding(NamedTuple):
    """The committed keys of one replica."""

    node: NodeId
    shard: ShardId
    keys: set[str]
    is_usable: bool


class Oracle:
    def __init__(self, cluster: SimCluster, failures: list[str]) -> None:
        self._cluster = cluster
        self._failures = failures
        self._holdings: list[Holding] = []
        self._has_stock = self._has_late_nodes = False
        self._written_since: set[str] = set()
        self.acknowledged: set[str] = set()
        self.damaged: set[NodeId] = set()
        """The nodes whose disks were damaged since the cluster was last at rest."""
        self.repaired: NodeId | None = None
        """The node that was repaired last."""

    def watch(self, process: Process) -> None:
        quarantine = process.node.replicas.quarantine
        mark = quarantine.mark

        def marked(shard: ShardId, incarnation: int, reason: str, *more: object) -> None:
            if process.name not in self.damaged and reason != "a later incarnation was made":
                self._failures.append(f"{process.name} quarantines shard {shard} without damage: {reason}")
            mark(shard, incarnation, reason, *more)

        quarantine.mark = marked

    def acknowledge(self, key: str) -> None:
        self.acknowledged.add(key)
        if self._has_stock:
            self._written_since.add(key)

    def take_stock(self) -> None:
        """Note what the survivors hold. Call this after the loss."""
        self._has_stock = True
        for name in sorted(self._cluster.machines):
            self._holdings += self._on_disk(name)
            if process := self._cluster.processes.get(name):
                for replica in process.replicas():
                    if replica.core.configuration.voters:
                        found = _keys_in(replica.machine.engine)
                        self._holdings.append(Holding(name, replica.shard, found, True))

    def _on_disk(self, name: NodeId) -> Iterator[Holding]:
        machine = self._cluster.machines[name]
        files, tablets = machine.files, join(DATA, "tablets")
        identity = decode_identity(files.read(join(DATA, FILE)), FILE)
        log, *_ = recover(files, join(DATA, "wal"), identity.directory)
        named = {directory_of(each): each for each in log.replicas.values()}
        for directory in sorted({*files.list(tablets), *named} - {None}):
            shard, incarnation, _ = directory.split("-")
            replica, key = named.get(directory), (int(shard), int(incarnation))
            is_quarantined = key in log.replicas and log.replicas[key].quarantined is not None
            if replica is None and not is_quarantined and (key in log.replicas or not log.has_lost_track):
                continue  # debris
            with closing(Machine(machine.engines().open(join(tablets, directory)))) as tablet:
                entries = [] if replica is None else replica.entries
                due = [each for each in entries if tablet.applied < each.index <= replica.hard_state.commit]
                if due and due[0].index == tablet.applied + 1:
                    tablet.apply(due)
                created = replica and replica.created
                voters = tablet.configuration.voters or (created and created.configuration.voters)
                is_usable = bool(replica and voters and not is_quarantined)
                yield Holding(name, ShardId(key[0]), _keys_in(tablet.engine), is_usable)

    def excuse(self, late: Iterable[NodeId]) -> None:
        """The recovery has ended without these nodes, and no other node knew of them."""
        self._has_late_nodes = True
        for name in late:
            self._cluster.states["a node that no survivor knew returns"] += 1
            if any(name in each.node.cluster_map.running() for each in self._cluster.processes.values()):
                self._failures.append(f"the recovery has not asked {name}, which a survivor knows")

    def check_no_copy(self, shards: Iterable[ShardId]) -> None:
        """The recovery says that nothing is left of these shards."""
        for shard in shards:
            line = [shard]
            while (parent := self._cluster.shard_map.parent_of(line[-1])) is not None:
                line.append(parent)
            for each in self._holdings:
                if each.is_usable and each.shard in line and each.node in self._cluster.processes:
                    self._failures.append(f"no copy is left of shard {shard}, but there was {each[:2]}")

    def check(self, served: set[str]) -> None:
        aside = {key for name in self._cluster.processes for key in self._put_aside(name)}
        written = Holding(NodeId("the client"), ShardId(0), self._written_since, True)
        for each in (*self._holdings, written):
            missing = set() if each.shard == META_SHARD else each.keys - served
            what = f"of shard {each.shard} that {each.node} held"
            if gone := missing - aside:
                self._failures.append(f"{len(gone)} keys {what} are gone, such as {min(gone)}")
            elif missing and each.is_usable and not self._has_late_nodes:
                self._failures.append(f"{len(missing)} keys {what} are only put aside: {min(missing)}")
            self._cluster.states["keys are only in a copy that is put aside"] += bool(missing)

    def _put_aside(self, name: NodeId) -> Iterator[str]:
        """The keys of the copies that the node names in its health report."""
        machine, path = self._cluster.machines[name], join(DATA, "aside")
        report = dict(self._cluster.processes[name].node.health.troubles()).get("put_aside", "")
        for each in machine.files.list(path) if machine.files.exists(path) else ():
            if each in report.replace(",", " ").split():
                with closing(machine.engines().open(join(path, each))) as engine:
                    yield from _keys_in(engine)


def _keys_in(engine: Engine) -> set[str]:
    found = (key[1:].decode() for key, _ in engine.scan(keys.HEAD, keys.HEAD_END))
    return {key for key in found if not key.startswith(leases.PREFIX)}
