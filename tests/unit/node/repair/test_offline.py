"""Which quarantines may be lifted, and the state of the cluster afterwards.

A quarantine is lifted only if nothing was lost.
"""

import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvstore.errors import Corrupt, DiskFailed
from kvstore.node.boot.identity import DataDirectory, DirectoryRefused
from kvstore.node.disk.tablets import Tablets
from kvstore.node.repair import offline
from kvstore.raft.messages import NORMAL, Configuration, Entry, SnapshotMeta
from kvstore.store import commands
from kvstore.store.engine.memory import MemoryEngines
from kvstore.store.machine import Machine
from kvstore.types import Incarnation, LogIndex, NodeId, ReplicaId, ShardId, Term
from kvstore.wal import (
    Entries,
    HardStateRecord,
    Quarantined,
    Record,
    ShardCreated,
    SnapshotInstalled,
    Wal,
    WalSettings,
)
from tests.sim.stages.script import N1, N2, N3, SHARD, Script
from tests.support.sim_files import SimFiles

KEY = ShardId(0), Incarnation(1)
VOTERS = Configuration(voters=(ReplicaId("n1/1"), ReplicaId("n2/1"), ReplicaId("n3/1")))
TABLET = "0-1-aa"
DENIED = f"tablet {TABLET} does not open: cannot open tablet /data/tablets/{TABLET}: Permission denied"
SMALL = WalSettings(segment_bytes=8192, reserve_bytes=4096)


def entry(index: int, term: int = 1) -> Entry:
    payload = commands.payload(1000 + index, [commands.encode(None, [commands.put(b"k", b"%d" % index)])])
    return Entry(LogIndex(index), Term(term), NORMAL, payload)


class Stopped:
    """A node's data directory with one replica: entries 1 to 9 in the log, applied up to 6."""

    def __init__(self) -> None:
        self.files = SimFiles()
        self.engines = MemoryEngines(self.files)
        self.files.mkdirs("/data")
        directory = DataDirectory.open(self.files, "/data", "c", NodeId("n1"))
        self._identity = directory.identity.directory
        directory.release()
        self.log(ShardCreated(*KEY, TABLET, VOTERS))
        for index in range(1, 10):
            self.log(Entries(*KEY, (entry(index),)))
        self.log(HardStateRecord(*KEY, Term(3), ReplicaId("n2/1"), LogIndex(8)))
        self.put_tablet(6)

    def log(self, *records: Record) -> None:
        wal, _ = Wal.open(self.files, "/data/wal", SMALL, self._identity)
        wal.append(records)
        wal.close()

    def put_tablet(self, upto: int, term: int = 1) -> None:
        self.files.remove_tree(f"/data/tablets/{TABLET}")
        machine = Machine(self.engines.open(f"/data/tablets/{TABLET}"))
        machine.bootstrap(VOTERS)
        if upto:
            machine.apply([entry(index, term) for index in range(1, upto + 1)])
        machine.flush()()

    def flip(self, needle: bytes) -> None:
        """Corrupt the middle of the log."""
        for name in self.files.list("/data/wal"):
            offset = self.files.read(f"/data/wal/{name}").find(needle)
            if offset >= 0:
                self.files.flip(f"/data/wal/{name}", offset)
                return
        raise AssertionError("nothing to flip")

    def examine(self) -> offline.Examination:
        before = self.files.contents()
        with offline.stopped_node(self.files, "/data") as held:
            [finding] = offline.examine(self.files, self.engines, held)
        assert self.files.contents() == before, "looking changes nothing"
        return finding

    def lift(self) -> None:
        with offline.stopped_node(self.files, "/data") as held:
            offline.lift(self.files, held, offline.examine(self.files, self.engines, held))


@pytest.fixture
def node() -> Stopped:
    return Stopped()


@pytest.mark.parametrize(
    "reason",
    [
        DENIED,
        f"tablet {TABLET} does not open: cannot open tablet /t: IO error: lock hold: No locks available",
        f"tablet {TABLET} does not open: [Errno 13] Permission denied: '/data/tablets'",
        "entries 1..3 are missing",
        "tablet is at 0, below the snapshot at 7 it came from",
        f"tablet {TABLET} is gone",
    ],
)
def test_a_replica_that_was_only_out_of_reach_comes_back_with_all_its_promises(
    node: Stopped, reason: str
) -> None:
    with offline.stopped_node(node.files, "/data") as held:
        before = offline.read_log(node.files, held).replicas[KEY]
    node.log(Quarantined(*KEY, reason))
    assert node.examine() == (KEY, "n1/1", reason, 1, 9, 6, None)
    node.lift()
    with offline.stopped_node(node.files, "/data") as held:
        assert offline.read_log(node.files, held).replicas[KEY] == before
        assert offline.examine(node.files, node.engines, held) == []


def test_a_replica_that_never_flushed_is_whole_by_its_log_alone(node: Stopped) -> None:
    node.files.remove_tree(f"/data/tablets/{TABLET}")
    node.log(Quarantined(*KEY, DENIED))
    assert node.examine().objection is None


@pytest.mark.parametrize(
    "reason",
    [
        "wal-0000000000000001.log at 1024: batch 2 is damaged",
        "records 4 to 6 are missing",
        "the log has no trace of this replica",
        "log ends at 4, the tablet is at 5",
        "contradicted by its group: leader n2/1 contradicts the committed entry 7",
        f"tablet {TABLET} does not open: cannot open tablet /t: Corruption: block checksum mismatch",
        "its log is lost",
    ],
)
def test_a_replica_quarantined_for_damage_never_comes_back_however_intact_it_looks(
    node: Stopped, reason: str
) -> None:
    """Once the damaged segment is deleted, nothing shows which entries the log has lost."""
    node.log(Quarantined(*KEY, reason))
    assert node.examine().objection == "it was taken out for damage, and the loss may not be visible"


def _later_incarnation(node: Stopped) -> None:
    node.log(ShardCreated(ShardId(0), Incarnation(2), "0-2-bb", Configuration()))


def _rot_of_the_tablet(node: Stopped) -> None:
    node.files.flip(f"/data/tablets/{TABLET}/tablet", 40)


def _snapshot(node: Stopped) -> None:
    node.log(SnapshotInstalled(*KEY, TABLET, SnapshotMeta(LogIndex(20), Term(3), VOTERS)))


@pytest.mark.parametrize(
    ("harm", "objection"),
    [
        (_later_incarnation, "a later incarnation has taken its place"),
        (lambda node: node.flip(entry(4).payload), "its log is damaged: .*"),
        (_rot_of_the_tablet, ".*is damaged or of another format"),
        (lambda node: node.put_tablet(10), "log ends at 9, the tablet is at 10"),
        (lambda node: node.put_tablet(6, term=2), "entry 6 contradicts the snapshot at that index"),
        (_snapshot, "tablet is at 6, below the snapshot at 20 it came from"),
        (
            lambda node: node.log(HardStateRecord(*KEY, Term(3), None, LogIndex(10))),
            "its log ends before 10, which it knew as committed",
        ),
    ],
)
def test_one_that_is_not_whole_stays_out(
    node: Stopped, harm: Callable[[Stopped], None], objection: str
) -> None:
    harm(node)
    node.log(Quarantined(*KEY, DENIED))
    with offline.stopped_node(node.files, "/data") as held:
        findings = offline.examine(node.files, node.engines, held)
        found = next(finding for finding in findings if finding.key == KEY)
        assert found.objection is not None
        assert re.fullmatch(objection, found.objection), found.objection
        with pytest.raises(AssertionError, match="only intact replicas"):
            offline.lift(node.files, held, [found])


def test_what_can_not_be_read_is_neither_whole_nor_damaged(node: Stopped) -> None:
    node.log(Quarantined(*KEY, DENIED))
    node.files.refuse(TABLET)
    with pytest.raises(DiskFailed, match="Permission denied"):
        node.examine()


def test_a_log_that_lost_track_may_lack_a_successor(node: Stopped) -> None:
    node.log(Quarantined(*KEY, DENIED))
    wal, _ = Wal.open(node.files, "/data/wal", SMALL, node._identity)
    wal.lose_track()
    wal.close()
    assert "every trace of a successor" in str(node.examine().objection)


def test_only_the_data_directory_of_a_stopped_node_is_touched(node: Stopped) -> None:
    node.files.mkdirs("/other")
    with (
        offline.stopped_node(node.files, "/data"),
        pytest.raises(DirectoryRefused, match="in use"),
        offline.stopped_node(node.files, "/data"),
    ):
        pass
    with (
        pytest.raises(DirectoryRefused, match="not a node.s data directory"),
        offline.stopped_node(node.files, "/other"),
    ):
        pass
    assert node.files.list("/other") == []


# ---- in a cluster ------------------------------------------------------------------------------------


@pytest.fixture
def script() -> Iterator[Script]:
    script = Script(shards=2)
    script.start()
    script.lead(N1)
    yield script
    script.check()


def quarantine_as_once(script: Script, monkeypatch: pytest.MonkeyPatch, *names: NodeId) -> None:
    """Store the quarantine of tablets that were only unreadable, as a data directory may have it."""

    def misjudge(self: Tablets, key: Any, replica: Any, *more: Any) -> None:
        name = replica.created.directory
        raise Corrupt(f"tablet {name} does not open: cannot open tablet {name}: Permission denied")

    script.kill(*names)
    with monkeypatch.context() as patch:
        patch.setattr(Tablets, "open", misjudge)
        script.restart(*names)
        script.run(1.5)
        script.kill(*names)


def lift(script: Script, name: NodeId) -> None:
    machine = script.cluster.machines[name]
    with offline.stopped_node(machine.files, "/data") as held:
        findings = offline.examine(machine.files, machine.engines(), held)
        assert [finding.objection for finding in findings] == [None] * 3
        offline.lift(machine.files, held, findings)


@pytest.mark.slow
def test_a_cluster_that_has_quarantined_every_replica_serves_again(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = script.fill(N1, 10)
    quarantine_as_once(script, monkeypatch, N1, N2, N3)
    script.restart(N1, N2, N3)
    script.run(5.0)
    assert script.leader() is None, "mended permissions alone do not help"
    script.kill(N1, N2, N3)
    for name in (N1, N2, N3):
        lift(script, name)
    script.start()
    assert not script.damaged()
    assert script.values(N2, written) == written


@pytest.mark.slow
def test_a_leader_that_had_forgotten_the_replica_counts_it_again(
    script: Script, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = script.fill(N1, 5)
    quarantine_as_once(script, monkeypatch, N3)
    progress = script.replica(N1).core.progress[ReplicaId("n3/1")]
    assert progress.match == 0
    written |= script.fill(N1, 5, prefix="meanwhile")
    lift(script, N3)
    script.restart(N3)
    script.run(2.0)
    assert progress.match == script.replica(N1).core.last_index
    script.kill(N2)
    written |= script.fill(N1, 3, prefix="with its vote")
    assert script.values(N3, written) == written
    assert script.leader(SHARD) == N1
