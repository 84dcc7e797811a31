"""Bugs in the log, tablets, snapshots, sessions and the state machine."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.errors import Corrupt, DiskFailed, DiskFull
from kvstore.node.disk.maintenance import Maintenance
from kvstore.node.disk.tablets import Tablets
from kvstore.node.replication.log_writer import LogWriter
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.forwarding import Forwarder, ForwardReceiver
from kvstore.node.snapshots.sender import SnapshotSender
from kvstore.raft import follower, output
from kvstore.raft.core import Core
from kvstore.raft.log import RaftLog
from kvstore.store import apply
from kvstore.store.engine.memory import MemoryEngine
from kvstore.store.format import keys
from kvstore.store.kv.ops import PUT
from kvstore.store.results import CommandResult
from kvstore.store.sessions import Session, Sessions
from kvstore.store.write_batch import WriteBatch
from kvstore.wal import Wal, recovery
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

ELECTIONS = "tests/sim/stories/pitfalls/test_elections.py::"
DISKS = "tests/sim/stories/pitfalls/test_disks.py::"
CLIENTS = "tests/sim/stories/pitfalls/test_clients.py::"
SNAPSHOTS = "tests/sim/stories/pitfalls/test_snapshots.py::"

# --- 1: applied index and data


def _lacks_last_write(method: str) -> Iterator[None]:
    """Make the engine's `method` save the last applied index without the data of that write."""
    write, save = MemoryEngine.write, getattr(MemoryEngine, method)
    before: dict[int, dict[bytes, bytes | None]] = {}

    def remember(self: MemoryEngine, writes: Any) -> None:
        before[id(self)] = {key: self._pairs.get(key) for key in writes if not key.startswith(keys.META)}
        write(self, writes)

    def save_older(self: MemoryEngine, directory: str) -> None:
        now = {key: self._pairs.get(key) for key in before.get(id(self), {})}
        write(self, before.get(id(self), {}))
        save(self, directory)
        write(self, now)

    with patch.object(MemoryEngine, "write", remember), patch.object(MemoryEngine, method, save_older):
        yield


@planted(
    1,
    "a flush writes the applied index and lacks the last write's data",
    aim=Aim(faults=("kill",), clients=("groups",), keeps_little=True),
)
def applied_index_ahead_of_data() -> Iterator[None]:
    yield from _lacks_last_write("_save")


# --- 12 to 15, 37: log and tablets


@planted(
    12,
    "damage in the middle of the log is cut off like a torn tail",
    shown_by=DISKS + "test_pitfall_12_a_damaged_replica_is_taken_out_and_the_cluster_goes_on",
    sign="the damage was passed over in silence",
)
def damage_taken_for_torn_tail() -> Iterator[None]:
    with (
        patch.object(recovery, "_is_begun", lambda content, offset, nonce: False),
        patch.object(recovery, "_later", lambda content, offset, nonce, above: None),
    ):
        yield


@planted(
    12,
    "a restart forgets the last batch although it was synced",
    aim=Aim(faults=("kill",), clients=("groups",), fault_s=2),
)
def last_entry_lost_at_restart() -> Iterator[None]:
    opened = Tablets.open

    def shorten(self: Tablets, key: Any, replica: Any, *more: Any) -> Any:
        if replica.entries:
            replica.entries.pop()
        return opened(self, key, replica, *more)

    with patch.object(Tablets, "open", shorten):
        yield


@planted(
    12,
    "temporarily unreadable files are treated as damaged",
    shown_by=DISKS + "test_pitfall_12_a_tablet_that_cannot_be_opened_for_a_while_is_not_damaged",
    sign="taken for damage",
)
def closed_files_taken_for_damage() -> Iterator[None]:
    opened = Tablets.open

    def as_damage(self: Tablets, *arguments: Any) -> Any:
        try:
            return opened(self, *arguments)
        except DiskFailed as error:
            raise Corrupt(str(error)) from error

    with (
        patch.object(Tablets, "open", as_damage),
        patch.object(Tablets, "check", lambda self, recovered, is_member: None),
    ):
        yield


@planted(
    13,
    "a batch that found no space counts as written",
    aim=Aim(faults=("disk_full",), clients=("registers",), fault_s=10, nodes=3),
)
def full_disk_ignored() -> Iterator[None]:
    append = Wal.append

    def ignore(self: Wal, records: Any) -> None:
        try:
            append(self, records)
        except DiskFull:
            return

    with patch.object(Wal, "append", ignore):
        yield


@planted(
    14,
    "the log reclaims applied entries that the tablet has not flushed",
    shown_by=DISKS + "test_pitfall_14_the_log_keeps_what_the_tablet_has_not_flushed",
    sign="the log was reclaimed too early",
)
def log_reclaimed_before_flush() -> Iterator[None]:
    def applied(self: Maintenance, replica: Replica, bytes_max: int | None = None) -> None:
        replica.machine.durable_applied = replica.machine.applied
        replica.core.compact(replica.machine.applied)

    with patch.object(Maintenance, "cut", applied):
        yield


@planted(
    15,
    "a late snapshot is installed over a newer log",
    aim=Aim(faults=("late_snapshot",), clients=("groups", "probers"), keeps_little=True),
)
def snapshot_over_newer_log() -> Iterator[None]:
    install = follower.install

    def blindly(core: Core, meta: Any) -> bool:
        if core.is_leader or meta.index > core.commit:
            return install(core, meta)
        core.offered = None
        core.log.reset(meta.index, meta.term, meta.index)
        core.commit = core.emitted = core.applied_index = meta.index
        core.pending_install = meta
        follower.acknowledge_to_leader(core, meta.index)
        return True

    with patch.object(follower, "install", blindly):
        yield


@planted(
    15,
    "a follower keeps conflicting entries behind what a leader sends",
    aim=Aim(faults=("isolate_leader",), clients=("probers",)),
)
def conflict_kept() -> Iterator[None]:
    merge = follower._merge

    def keep(core: Core, entries: Any) -> None:
        here = core.log.term_at(entries[0].index) if entries else None
        if here is None:
            merge(core, entries)

    with patch.object(follower, "_merge", keep):
        yield


@planted(
    15,
    "a late append cuts off matching entries behind it",
    aim=Aim(faults=("bad_network",), clients=("registers",), fault_s=8, nodes=3),
)
def late_append_truncates() -> Iterator[None]:
    merge = follower._merge

    def cut(core: Core, entries: Any) -> None:
        merge(core, entries)
        last = entries[-1].index if entries else core.last_index
        if core.commit <= last < core.last_index:
            core.log.truncate(last)

    with patch.object(follower, "_merge", cut):
        yield


@planted(
    15,
    "any log is good enough for a vote",
    shown_by=ELECTIONS + "test_pitfall_15_a_node_that_lacks_a_committed_write_is_not_elected",
    sign="n3 leads without the write",
)
def vote_for_shorter_log() -> Iterator[None]:
    with patch.object(RaftLog, "is_up_to_date", lambda self, last_index, last_term: True):
        yield


@planted(
    17,
    "a snapshot names an index whose data it lacks",
    aim=Aim(faults=("move",), clients=("registers",), keeps_little=True, nodes=4),
)
def snapshot_lacks_last_write() -> Iterator[None]:
    yield from _lacks_last_write("checkpoint")


@planted(
    18,
    "an abandoned snapshot pins the log forever",
    shown_by=SNAPSHOTS + "test_pitfall_18_a_snapshot_that_is_not_fetched_any_more_releases_the_log",
    sign="the log is released",
)
def pins_never_end() -> Iterator[None]:
    with patch.object(SnapshotSender, "_sweep", lambda self: None):
        yield


@planted(
    1,
    "a replica applies committed entries before its own log has synced them",
    aim=Aim(faults=("slow_disk",), clients=("groups",), fault_s=2),
)
def applies_unsynced() -> Iterator[None]:
    with patch.object(output, "_committed_upto", lambda core: core.commit):
        yield


# --- 23: retries


@planted(
    23,
    "a repeated request is executed again",
    shown_by=CLIENTS + "test_pitfall_23_a_write_tried_again_with_its_identity_counts_once",
    sign="tried again counted twice",
)
def sessions_ignored() -> Iterator[None]:
    def run(batch: Any, command: list[Any]) -> Any:
        return CommandResult(False, (yield from apply.apply_ops(batch, command[1:])))

    with patch("kvstore.store.machine.apply_once", run):
        yield


@planted(
    23,
    "a restart loses the recorded results of sessions",
    aim=Aim(faults=("kill",), clients=("registers",), keeps_little=True),
)
def sessions_lost_at_restart() -> Iterator[None]:
    def nothing(self: Sessions, session_id: bytes) -> dict[int, tuple[int, int]]:
        return {}

    with patch.object(Sessions, "_load_kept", nothing):
        yield


@planted(
    23,
    "a snapshot does not hold the sessions",
    aim=Aim(faults=("move",), clients=("registers",), keeps_little=True, nodes=4),
)
def sessions_not_in_snapshot() -> Iterator[None]:
    def bare(self: MemoryEngine, directory: str) -> None:
        other = MemoryEngine(self.engines, self._files, directory)
        other.write(
            {
                key: value
                for key, value in self._pairs.items()
                if key[:1] not in (keys.SESSION, keys.RESULT, keys.EXPIRY)
            }
        )
        other.flush()

    with patch.object(MemoryEngine, "checkpoint", bare):
        yield


@planted(
    23,
    "a node sends a write without identity again when no answer comes",
    shown_by=CLIENTS + "test_pitfall_23_no_node_does_a_write_without_identity_twice",
    sign="that nobody repeated counted twice",
)
def unidentified_write_repeated() -> Iterator[None]:
    sweep = Forwarder.sweep

    def again(self: Forwarder, now: float) -> object:
        for forward in self._forwards.values():
            forward.call.identified = True
        return sweep(self, now)

    with patch.object(Forwarder, "sweep", again):
        yield


@planted(
    23,
    "a forwarded write that the network repeats is executed twice",
    shown_by=CLIENTS + "test_pitfall_23_no_node_does_a_write_without_identity_twice",
    sign="that nobody repeated counted twice",
)
def repeated_forward_executed() -> Iterator[None]:
    with patch.object(ForwardReceiver, "_is_first", lambda self, node, number: True):
        yield


@planted(
    23,
    "a caller gets the result of the entry that replaced its own at the same index",
    shown_by=CLIENTS + "test_pitfall_23_a_write_whose_entry_is_replaced_is_not_acknowledged",
    sign="acknowledged and never applied",
)
def answer_of_another_entry() -> Iterator[None]:
    answer = Replica._answer_writers

    def mixed(self: Replica, entries: Any, results: Any) -> None:
        for entry, found in zip(entries, results, strict=True):
            if entry.index in self.writes.in_flight and found:
                _term, calls = self.writes.in_flight[entry.index]
                self.writes.in_flight[entry.index] = (entry.term, calls[: len(found)])
                del found[len(calls) :]
        answer(self, entries, results)

    with patch.object(Replica, "_answer_writers", mixed):
        yield


# --- 25: determinism


@planted(
    25, "a replica's own clock flows into the state", aim=Aim(faults=(), clients=("registers",), fault_s=1)
)
def own_clock_in_state() -> Iterator[None]:
    execute, clocks = apply.run_ops, {}

    def stamped(batch: Any, ops: Any, results: Any) -> Any:
        own = clocks.setdefault(batch.sessions, len(clocks))
        for op in ops:
            if op[0] == PUT and op[1].startswith(b"k"):
                op[2] = op[2] + b"%d" % own
        return execute(batch, ops, results)

    with (
        patch("kvstore.store.machine.run_ops", stamped),
        patch("kvstore.store.apply.run_ops", stamped),
    ):
        yield


@planted(
    25,
    "the cleanup of sessions depends on when this replica flushed",
    aim=Aim(faults=(), clients=("groups",), keeps_little=True, fault_s=2),
)
def freed_by_local_flush() -> Iterator[None]:
    settle, flush = Sessions.settle, MemoryEngine.flush
    flushed: set[int] = set()

    def noted(self: MemoryEngine) -> None:
        flush(self)
        flushed.add(id(self))

    def by_flush(self: Sessions, batch: Any, session: Session, acked_below: int, sequence: int) -> None:
        if id(self._engine) in flushed:
            flushed.discard(id(self._engine))
            acked_below = sequence + 1
        settle(self, batch, session, acked_below, sequence)

    with patch.object(Sessions, "settle", by_flush), patch.object(MemoryEngine, "flush", noted):
        yield


@planted(
    37,
    "votes and acknowledgements are sent when their batch is submitted, before the sync",
    aim=Aim(faults=(), clients=("groups",), fault_s=1),
)
def promises_at_submit() -> Iterator[None]:
    submit = LogWriter._submit

    def early(self: LogWriter, records: Any, promises: Any, callbacks: Any, **more: Any) -> None:
        for waiter in promises:
            self._on_synced.__self__._post_raft(waiter.replica, waiter.messages)  # type: ignore[attr-defined]
        submit(self, records, promises, callbacks, **more)

    with patch.object(LogWriter, "_submit", early):
        yield


@planted(1, "the key index keeps deleted keys", sign="the key index")
def key_index_misses_deletions() -> Iterator[None]:
    def count_deleted(batch: WriteBatch, key: bytes) -> None:
        batch.key_count -= 1

    with patch.object(WriteBatch, "count_deleted", count_deleted):
        yield
