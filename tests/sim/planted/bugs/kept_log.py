"""Bugs in reading the log from disk, and in keeping it for the members that need it."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.disk import log_reader
from kvstore.node.disk.log_needs import Needs
from kvstore.node.disk.log_reader import LogReader
from kvstore.node.disk.maintenance import Maintenance
from kvstore.node.snapshots.host import SnapshotHost
from kvstore.raft import Core
from kvstore.raft.evicted import Evicted
from kvstore.raft.loads import Loads
from kvstore.wal import Wal
from kvstore.wal.kept import KeptSegments
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

STAGED = "tests/sim/stories/replication/test_catching_up.py::"
AWAY = Aim("away", draws_shape=True)


@planted(0, "entries are evicted before they are committed and synced", aim=AWAY, sign="are evicted")
def eviction_ignores_the_commit() -> Iterator[None]:
    with patch.object(Core, "evict", lambda core, index: core.log.evict(core.log.taken)):
        yield


@planted(0, "evicted entries forget their terms", aim=AWAY, sign="term|halted|catch up")
def eviction_forgets_terms() -> Iterator[None]:
    with patch.object(Evicted, "term_at", lambda evicted, index: evicted._spans[-1].term):
        yield


@planted(0, "a reader that was served is never served again", aim=AWAY, sign="catch up")
def load_is_asked_for_once() -> Iterator[None]:
    with patch.object(Loads, "load", lambda loads, reader, entries: None):
        yield


@planted(0, "only the leader keeps the log for a member", aim=AWAY, sign="snapshots")
def followers_keep_nothing() -> Iterator[None]:
    def keep_nothing(needs, _node, message):
        for shard, _term, _index in message.needs:
            if replica := needs._host.replicas.get(shard):
                replica.needed_from = replica.core.commit

    with patch.object(Needs, "_on_needs", keep_nothing):
        yield


@planted(0, "a new leader forgets what a silent member needs", aim=AWAY, sign="snapshots")
def new_leader_forgets_needs() -> Iterator[None]:
    with patch.object(Needs, "_need_of", lambda needs, leader, peer: peer.match or leader.core.commit):
        yield


@planted(0, "a start forgets the kept segments", aim=AWAY, sign="snapshots")
def start_forgets_kept_segments() -> Iterator[None]:
    with patch.object(KeptSegments, "load", lambda kept: []):
        yield


@planted(
    13,
    "the kept log ignores the free space",
    shown_by=STAGED + "test_a_filling_disk_takes_the_kept_log_before_it_refuses_anything",
    sign="takes the room",
)
def budget_ignores_free_space() -> Iterator[None]:
    with patch.object(Maintenance, "_budget_bytes", lambda self: self._settings.kept_bytes_max):
        yield


@planted(
    0,
    "a replica goes on although it has lost entries that it has not applied",
    shown_by=STAGED + "test_damage_in_a_backlog_halts_the_replica",
    sign="n3 halts",
)
def lost_backlog_is_overlooked() -> Iterator[None]:
    with patch.object(LogReader, "_do_without", lambda reader, replica, found: False):
        yield


@planted(
    0,
    "each shard reads the log by itself",
    shown_by=STAGED + "test_shards_share_their_reads",
    sign="read over and over",
)
def shards_read_alone() -> Iterator[None]:
    readers = iter(range(1 << 30))
    with patch.object(log_reader, "node_of", lambda reader: next(readers)):
        yield


@planted(18, "an installed checkpoint is kept", aim=AWAY, sign="keeps a checkpoint")
def installed_checkpoint_stays() -> Iterator[None]:
    with patch.object(SnapshotHost, "sweep", lambda host: None):
        yield


@planted(
    13,
    "a start on a full disk keeps the kept log",
    shown_by=STAGED + "test_a_start_on_a_disk_with_no_byte_left_deletes_the_kept_log",
    sign="has no room",
)
def start_makes_no_room() -> Iterator[None]:
    with patch.object(Wal, "_make_room", lambda wal, directory: None):
        yield


@planted(
    0,
    "a kept file that cannot be read is tried for ever",
    shown_by=STAGED + "test_kept_files_that_cannot_be_read_cost_only_a_snapshot",
    sign="catches up",
)
def unreadable_file_is_awaited() -> Iterator[None]:
    with patch.object(Wal, "_is_lost", lambda wal, number, error: False):
        yield
