"""Rebuilds each replica's state from the log's records, in the order they were written.

An *inventory* is a record that lists every replica with the number of its last record. A batch's *sequence*
is its serial number.

Also determines which replicas lost records to damage. A replica is cleared if its record numbers have no gap
across the damage, or if a later inventory agrees with them. The others are quarantined (see `recovery.py`).
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from kvstore.raft.evicted import Run
from kvstore.raft.log import break_in, entry_bytes
from kvstore.raft.messages import CONFIGURATION, NORMAL, Entry, HardState
from kvstore.types import Incarnation, LogIndex, ShardId
from kvstore.wal.batch import Batch, Row, record_of
from kvstore.wal.index import BatchLocation, Index, ReplicaIndex
from kvstore.wal.kept import Pieces
from kvstore.wal.record import (
    CLOCK,
    CLOCK_PAIRS,
    ENTRIES,
    INVENTORY,
    KIND_NAMES,
    MARKS,
    RELOCATED,
    ClockPair,
    ClockPairs,
    ClockRecord,
    Entries,
    HardStateRecord,
    Inventory,
    InventoryLine,
    Key,
    MarksRecord,
    Quarantined,
    Relocated,
    ReplicaRecord,
    ShardCreated,
    SnapshotInstalled,
    Truncate,
    decode_entries,
)


@dataclass(slots=True)
class RecoveredReplica:
    hard_state: HardState = field(default_factory=HardState)
    entries: list[Entry] = field(default_factory=list)
    """Contiguous entries from `first` on, or after `evicted`. In a damaged replica they end before the
    damage."""
    installed: SnapshotInstalled | None = None
    created: ShardCreated | None = None
    quarantined: str | None = None
    """Why the replica must neither vote nor acknowledge. The marker is on disk when `Wal.open` returns."""
    destroyed: bool = False
    first: LogIndex = LogIndex(1)
    """The entries below this index are released; the replica's database must have applied them."""
    damage: str | None = None
    """Describes the damage to this replica that the log still shows, if any. `quarantined` may give another
    reason, recorded at an earlier start."""
    evicted: Sequence[Run] = ()
    """The committed entries before `entries`, which were not loaded. They may begin below `first`."""
    evicted_changes: Sequence[Entry] = ()
    """The membership changes among them, from `first` on."""

    @property
    def first_loaded(self) -> LogIndex:
        return self.entries[0].index if self.entries else self.first


@dataclass(slots=True)
class Recovered:
    replicas: dict[Key, RecoveredReplica] = field(default_factory=dict)
    clocks: dict[ShardId, int] = field(default_factory=dict)
    torn_bytes: int = 0
    """The length of the discarded torn batch, as far as it can be determined."""
    damage: list[str] = field(default_factory=list)
    """A description of each damaged place, for the operator. The affected replicas are quarantined."""
    has_lost_track: bool = False
    """Damage, now or earlier, may have erased all records of a replica. So a replica that is missing from
    this log may still have existed on this node."""
    is_new: bool = False
    """No log was found. This is an error on a node that was a member before."""
    oldest_segment: int = 0
    """Segments with lower numbers are garbage left by a crash."""
    has_just_lost_track: bool = False
    """Whether this replay has found new damage that may have erased whole replicas from the log. Damage is
    new if the log has not been opened for writing since it happened."""
    marks: MarksRecord | None = None
    """None if there is no such record, or if damage may have erased a newer one."""
    clock_pairs: dict[ShardId, ClockPair] = field(default_factory=dict)


@dataclass(slots=True)
class ReplayedReplica:
    """The entries and the health of one replica during the replay."""

    index: ReplicaIndex
    entries: list[Entry] = field(default_factory=list)
    """A contiguous run that ends at the replica's last index; may be empty."""
    filled: dict[int, Entry] = field(default_factory=dict)
    """Relocated entries that precede `entries`."""
    truncations: list[tuple[int, int]] = field(default_factory=list)
    """(sequence, index) of each truncation: it discards the entries above index from earlier batches."""
    damage: str | None = None
    suspicion: str | None = None
    """Describes damage that may have hit this replica, until a later record or inventory clears it."""
    hole: str | None = None
    """Describes a damaged record of entries, until a later record or inventory shows where they end."""
    evicted_index: int = 0
    """The entries up to this index are checked, but not held."""
    changes: dict[int, Entry] = field(default_factory=dict)
    """The membership changes among those."""

    def extend(self, row: Row, payload: bytes, place: BatchLocation) -> bool:
        """Fast path for nearly all records: entries that continue the log of an undamaged replica. Return
        False if the record needs the general path."""
        _, _, _, payload_bytes, number, _, first, _ = row
        index = self.index
        if (
            number != index.number + 1
            or first != index.last + 1
            or self.damage is not None
            or self.suspicion is not None
            or self.hole is not None
            or index.is_destroyed
        ):
            return False
        index.number = number
        entries = decode_entries(payload)
        self.entries.extend(entries)
        index.add(entries, payload_bytes, place)
        return True

    def evict(self, bytes_max: float) -> None:
        """Hold at most `bytes_max`, besides the entries that `Core.evict` would not drop either."""
        hard_state = self.index.newest.get(HardStateRecord)
        if hard_state is None or self.damage is not None:
            return
        assert isinstance(hard_state.record, HardStateRecord)
        held = [*(entry for _, entry in sorted(self.filled.items())), *self.entries]
        has_commands = False
        for entry in reversed(held):
            bytes_max -= entry_bytes(entry)
            if bytes_max < 0 and has_commands:
                self._evict_through(entry.index, held)
                return
            has_commands |= entry.kind == NORMAL and entry.index <= hard_state.record.commit

    def _evict_through(self, index: int, held: Sequence[Entry]) -> None:
        self.damage = break_in(self.entries)
        self.keep_from(index + 1)
        self.changes |= {
            each.index: each for each in held if each.kind == CONFIGURATION and each.index <= index
        }
        self.evicted_index = max(self.evicted_index, index)

    def close_hole(self, last: int | None, floor: int) -> None:
        """Decide whether a damaged record of entries (`hole`) has harmed the replica.

        `last` is the index of its last entry, or None if that is unknown. The damage is harmless if all its
        entries are below `floor`, the first entry that the replica still needs."""
        if last is None or not self.index.last < last < floor:
            self.damage = self.damage or self.hole
        elif self.damage is None:
            self.entries.clear()
            self.index.last = last
            self.index.release_below(last + 1)
        self.hole = None

    def take(self, record: ReplicaRecord, last: int, place: BatchLocation) -> str | None:
        """Apply one record to the entries, whose last index is `last`. Return a description of the problem if
        the record contradicts them, else None."""
        match record:
            case Entries(_, _, entries):
                if entries[0].index != last + 1:
                    return f"entries from {entries[0].index} on follow index {last}"
                self.entries.extend(entries)
            case Truncate(_, _, index):
                self.truncations.append((place.sequence, index))
                self.keep_up_to(index)
            case SnapshotInstalled(_, _, _, _, origin):
                if not origin:
                    self.truncations.append((place.sequence, 0))
                    self.keep_up_to(0)
            case Relocated(_, _, _, entries):
                return self._fill(entries)
        return None

    def _fill(self, entries: Sequence[Entry]) -> str | None:
        base = self.entries[0].index if self.entries else None
        for entry in entries:
            if entry.index <= self.evicted_index:
                if problem := self._check_evicted(entry):
                    return problem
                continue
            here = self.filled.get(entry.index)
            if base is not None and base <= entry.index <= self.entries[-1].index:
                here = self.entries[entry.index - base]
            if here is None:
                self.filled[entry.index] = entry
            elif here.term != entry.term:
                return f"entry {entry.index} of term {here.term} has a copy of term {entry.term}"
        return None

    def _check_evicted(self, copy: Entry) -> str | None:
        if copy.kind == CONFIGURATION:
            self.changes[copy.index] = copy
        for piece in self.index.pieces_from(copy.index, 1):
            if piece.first <= copy.index and piece.term != copy.term:
                return f"entry {copy.index} of term {piece.term} has a copy of term {copy.term}"
        return None

    def alive(self, record: Relocated) -> Relocated | None:
        """Return the record without the entries that were truncated after its source batch was written."""
        limit = min((index for sequence, index in self.truncations if sequence > record.origin), default=None)
        if limit is None or limit >= record.entries[-1].index:
            return record
        entries = tuple(entry for entry in record.entries if entry.index <= limit)
        return Relocated(record.shard, record.incarnation, record.origin, entries) if entries else None

    def keep_up_to(self, index: int) -> None:
        if index < self.evicted_index:
            self.evicted_index = index
            self.changes = {each: entry for each, entry in self.changes.items() if each <= index}
        if self.entries:
            del self.entries[max(0, index + 1 - self.entries[0].index) :]
        for each in [each for each in self.filled if each > index]:
            del self.filled[each]

    def keep_from(self, index: int) -> None:
        if self.entries and self.entries[0].index < index:
            del self.entries[: index - self.entries[0].index]
        for each in [each for each in self.filled if each < index]:
            del self.filled[each]

    def from_first(self, first: int) -> list[Entry]:
        """Return the contiguous entries from `first` on."""
        run: list[Entry] = []
        base = self.entries[0].index if self.entries else None
        while (base is None or first < base) and first in self.filled:
            run.append(self.filled[LogIndex(first)])
            first += 1
        if base is not None and base <= first:
            run.extend(self.entries[first - base :])
        return run

    def runs_before(self, index: int) -> list[Run]:
        """Describe the stored entries that reach `index` without a gap."""
        runs: list[Run] = []
        for piece in reversed(self.index.pieces):
            if piece.first < index <= piece.last + 1:
                part = piece.part(piece.first, index - 1)
                runs.append(Run(LogIndex(part.first), LogIndex(part.last), part.term, part.entry_bytes))
                index = piece.first
        return runs[::-1]


class Replay:
    """Rebuilds all replicas from the batches that `recovery.py` reads, and tracks which are damaged.

    `floors` has the first index that each replica needs, as the last inventory will say. Damage to entries
    below that index harms no replica. Of the committed entries, at most about twice `loaded_bytes_max` are
    held."""

    def __init__(
        self, floors: Mapping[Key, LogIndex] | None = None, loaded_bytes_max: float = math.inf
    ) -> None:
        self.index = Index()
        self._floors = floors or {}
        self.newest_floors: dict[Key, LogIndex] = {}
        self._damaged_entries: list[tuple[Key, int]] = []
        """The replica and the first index of each damaged record of entries."""
        self._loaded_bytes_max = loaded_bytes_max
        self._bytes_since_eviction = 0
        self.damage: list[str] = []
        self.torn_bytes = 0
        self._replayed: dict[Key, ReplayedReplica] = {}
        self._is_first_batch = True
        self._may_miss_replicas = False
        """True if no inventory has been read since the last damage, which may have erased entire replicas."""
        self._oldest_segment = 0

    @property
    def may_be_excused(self) -> bool:
        """Whether a replay with `newest_floors` may find that some damage is harmless."""
        return any(first < self.newest_floors.get(key, 0) for key, first in self._damaged_entries)

    def damaged(self, what: str) -> None:
        """Record that the log has lost records here, and that any replica may be affected."""
        self.damage.append(what)
        self._is_first_batch = False
        self._may_miss_replicas = True
        self.index.marks = None
        for key, replica in self.index.replicas.items():
            if not replica.is_destroyed:
                self._replayed[key].suspicion = what

    def replay(
        self, batch: Batch, payloads: list[bytes | None], place: BatchLocation, *, is_intact: bool = False
    ) -> None:
        """Replay one batch. An unreadable payload is None. `is_intact` says that all payloads are
        readable."""
        if not is_intact and None in payloads:
            self._mark_damaged_by_rows(batch, payloads, place)
        replayed_of: Callable[[tuple[int, int]], ReplayedReplica | None] = self._replayed.get  # type: ignore[assignment]
        for row, payload in zip(batch.rows, payloads, strict=True):
            if payload is None:
                if self._may_be_released(row):
                    self._skip(row, place)
                continue
            if row[0] == ENTRIES:
                replayed = replayed_of(row[1:3])
                if replayed is not None and replayed.extend(row, payload, place):
                    continue
            record = record_of(row, payload)
            if isinstance(record, Inventory):
                self._compare(record)
            elif isinstance(record, ClockRecord | ClockPairs | MarksRecord):
                self.index.note(record, 0, 0, place)
            else:
                self._apply(record, row, place)
        self._is_first_batch = False
        self._bytes_since_eviction += place.end - place.offset
        if self._bytes_since_eviction > self._loaded_bytes_max:
            self._bytes_since_eviction = 0
            for each in self._replayed.values():
                each.evict(self._loaded_bytes_max / len(self._replayed))

    def _may_be_released(self, row: Row) -> bool:
        key = ShardId(row[1]), Incarnation(row[2])
        return row[0] in (ENTRIES, RELOCATED) and row[6] < self._floors.get(key, 0)

    def _skip(self, row: Row, place: BatchLocation) -> None:
        """Skip a damaged record whose first entry the replica no longer needs.

        A record of new entries becomes a `hole`, which is judged once it is known where it ends. If a record
        of relocated entries also had live ones, they will be found missing later."""
        kind, shard, incarnation, _, number, _, first, _ = row
        key = ShardId(shard), Incarnation(incarnation)
        replayed, what = self._replica_of(key), _damaged_record(row, place)
        if number != replayed.index.number + 1:
            self._mark_damaged(key, what)
        replayed.index.number = number
        if kind == ENTRIES:
            if replayed.hole is not None:
                replayed.close_hole(first - 1, self._floors[key])
            replayed.hole = what

    def _mark_damaged_by_rows(self, batch: Batch, payloads: list[bytes | None], place: BatchLocation) -> None:
        for row, payload in zip(batch.rows, payloads, strict=True):
            if payload is not None:
                continue
            kind, shard, incarnation, _, number, _, first, _ = row
            where = f"segment {place.segment} at {place.offset}"
            if kind == INVENTORY and self._is_first_batch:
                self.damaged(f"{where}: the first inventory is damaged")
            elif kind in (INVENTORY, CLOCK, CLOCK_PAIRS, MARKS):
                self.index.marks = None if kind == MARKS else self.index.marks
                self.damage.append(f"{where}: {KIND_NAMES[kind]} record is damaged, no replica is")
            else:
                self.damage.append(what := _damaged_record(row, place))
                key = (ShardId(shard), Incarnation(incarnation))
                if kind in (ENTRIES, RELOCATED):
                    self._damaged_entries.append((key, first))
                if not self._may_be_released(row):
                    self._mark_damaged(key, what)
                    self.index.replica(key).number = number

    def _mark_damaged(self, key: Key, why: str) -> None:
        replayed = self._replica_of(key)
        if replayed.damage is None:
            replayed.damage = why

    def _replica_of(self, key: Key) -> ReplayedReplica:
        replayed = self._replayed.get(key)
        if replayed is None:
            replayed = self._replayed[key] = ReplayedReplica(self.index.replica(key))
        return replayed

    def _apply(self, record: ReplicaRecord, row: Row, place: BatchLocation) -> None:
        key, number = (record.shard, record.incarnation), row[4]
        replayed = self._replica_of(key)
        replica = replayed.index
        if number == replica.number + 1:
            replayed.suspicion = None
        elif replayed.damage is None:
            replayed.damage = (
                replayed.suspicion or f"records {replica.number + 1} to {number - 1} are missing"
            )
        if replayed.hole is not None and isinstance(record, Entries | Truncate | SnapshotInstalled):
            last = record.entries[0].index - 1 if isinstance(record, Entries) else None
            replayed.close_hole(last, self._floors[key])
        if isinstance(record, Relocated):
            alive = replayed.alive(record)
            if alive is None:
                replica.number = number
                return
            record = alive
        if replayed.damage is None:
            replayed.damage = replayed.take(record, replica.last, place)
        if replayed.damage is None or not isinstance(record, (Entries, Truncate, Relocated)):
            self.index.note(record, number, row[3], place)
        else:
            replica.number = number
        if replica.is_destroyed:
            self._replayed[key] = ReplayedReplica(replica)

    def _compare(self, inventory: Inventory) -> None:
        """Check the replayed state against an inventory."""
        listed: set[Key] = set()
        self.newest_floors = {(line.shard, line.incarnation): line.first for line in inventory.replicas}
        for line in inventory.replicas:
            key = (line.shard, line.incarnation)
            listed.add(key)
            if key in self.index.replicas:
                self._compare_line(key, line)
            else:
                replica = self.index.replicas[key] = ReplicaIndex(line.number, line.first, line.last)
                replica.is_destroyed = line.is_destroyed
                self._replica_of(key)
                if not self._is_first_batch and not line.is_destroyed:
                    self._mark_damaged(key, "every record of it is lost")
        for key, replica in self.index.replicas.items():
            if key not in listed and not replica.is_destroyed:
                self._mark_damaged(key, "its destruction, or what followed it, is lost")
        self._may_miss_replicas = False
        self._oldest_segment = inventory.oldest_segment
        self.index.has_lost_track |= inventory.has_lost_track

    def _compare_line(self, key: Key, line: InventoryLine) -> None:
        replica, replayed = self.index.replicas[key], self._replayed[key]
        if replica.is_destroyed:
            return
        if replica.number != line.number:
            self._mark_damaged(
                key, replayed.suspicion or f"records {replica.number + 1} to {line.number} are missing"
            )
            replica.number = line.number
        replayed.suspicion = None
        if replayed.hole is not None:
            replayed.close_hole(line.last, self._floors[key])
        if replayed.damage is None:
            replica.release_below(line.first)
            replayed.keep_from(replica.first)

    def check_oldest(self, segments: Sequence[int]) -> None:
        if segments and segments[0] > self._oldest_segment > 0:
            self.damaged(f"segments {self._oldest_segment} to {segments[0] - 1} are missing")

    def finish(self, kept: Sequence[Pieces] = ()) -> Recovered:
        """`kept` has the pieces of the kept segments."""
        for key, replica in self.index.replicas.items():
            if not replica.is_destroyed:
                replica.join((piece for each in kept for piece in each.get(key, ())), self._oldest_segment)
        self.index.has_lost_track |= self._may_miss_replicas
        replicas = {key: self._finish(key, replica) for key, replica in self.index.replicas.items()}
        return Recovered(
            replicas,
            dict(self.index.clocks),
            self.torn_bytes,
            self.damage,
            self.index.has_lost_track,
            clock_pairs=dict(self.index.clock_pairs),
            is_new=False,
            oldest_segment=self._oldest_segment,
            has_just_lost_track=self._may_miss_replicas,
            marks=self.index.marks,
        )

    def _finish(self, key: Key, replica: ReplicaIndex) -> RecoveredReplica:
        if replica.is_destroyed:
            return RecoveredReplica(destroyed=True)
        replayed, newest = self._replayed[key], {kind: each.record for kind, each in replica.newest.items()}
        first_loaded = max(replica.first, replayed.evicted_index + 1)
        entries, evicted = replayed.from_first(first_loaded), replayed.runs_before(first_loaded)
        if first_loaded > replica.first and not (entries and evicted and evicted[0].first <= replica.first):
            first_loaded, entries, evicted = replica.first, [], []
        hard, created = newest.get(HardStateRecord), newest.get(ShardCreated)
        installed, quarantined = newest.get(SnapshotInstalled), newest.get(Quarantined)
        assert hard is None or isinstance(hard, HardStateRecord)
        assert created is None or isinstance(created, ShardCreated)
        assert installed is None or isinstance(installed, SnapshotInstalled)
        if replayed.damage is None:
            replayed.damage = replayed.suspicion or replayed.hole
        if replayed.damage is None and first_loaded + len(entries) != replica.last + 1:
            replayed.damage = f"entries from {first_loaded + len(entries)} on are missing"
        if replayed.damage is None and created is None:
            replayed.damage = "its creation is missing"
        return RecoveredReplica(
            HardState() if hard is None else HardState(hard.term, hard.vote, hard.commit),
            entries,
            installed,
            created,
            quarantined.reason if isinstance(quarantined, Quarantined) else replayed.damage,
            first=LogIndex(replica.first),
            damage=replayed.damage,
            evicted=tuple(evicted),
            evicted_changes=tuple(
                each for index, each in sorted(replayed.changes.items()) if index >= replica.first
            ),
        )


def _damaged_record(row: Row, place: BatchLocation) -> str:
    where, kind = f"segment {place.segment} at {place.offset}", KIND_NAMES.get(row[0], row[0])
    return f"{where}: {kind} record of shard {row[1]} is damaged"
