"""Tracks which records of the log are live, and in which segments they are.

A record is *live* while a replica still needs it. *Relocating* copies live records to the end of the log. A
batch's *sequence* is its serial number, and an *incarnation* numbers the successive replicas of a shard.

One `ReplicaIndex` per replica has the number of its last record, the range of its entries, their locations in
pieces, and its newest record of each `Lasting` type. `Index.note` is called for each record once it is
synced, and by recovery for each record it reads, so that both reach the same state.

Other threads may look up the pieces of committed entries at any time. So a list of pieces only ever grows at
its end, and any other change makes a new list.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from kvstore.raft.messages import Entry
from kvstore.types import LogIndex, ShardId, Term
from kvstore.wal.record import (
    ClockPair,
    ClockPairs,
    ClockRecord,
    Entries,
    HardStateRecord,
    Inventory,
    InventoryLine,
    Key,
    MarksRecord,
    NodeRecord,
    Quarantined,
    Record,
    Relocated,
    ReplicaRecord,
    ShardCreated,
    ShardDestroyed,
    SnapshotInstalled,
    Truncate,
)

BLOCK_BYTES: Final = 1 << 20
"""A segment is read in blocks of this size. A batch belongs to the block in which it begins."""

_first_of, _last_of, _term_of = attrgetter("first"), attrgetter("last"), attrgetter("term")

type Lasting = HardStateRecord | SnapshotInstalled | ShardCreated | ShardDestroyed | Quarantined


class BatchLocation(msgspec.Struct, frozen=True, gc=False):
    """The location of one batch in the log."""

    segment: int
    offset: int
    end: int
    sequence: int


class Piece(msgspec.Struct, array_like=True, gc=False):
    """The location of a replica's entries first..last, which have one term: the batches within offset..end of
    one block."""

    first: int
    last: int
    term: Term
    segment: int
    offset: int
    end: int
    sequence: int
    """The sequence of the piece's first batch."""
    entry_bytes: int
    """The approximate size of the entries if they are written again."""
    is_closed: bool = False
    """Later entries must start a new piece."""

    @property
    def block(self) -> tuple[int, int]:
        return self.segment, self.offset // BLOCK_BYTES

    def part(self, first: int, last: int) -> Piece:
        entry_bytes = self.entry_bytes * (last - first + 1) // (self.last - self.first + 1)
        return replace(self, first=first, last=last, entry_bytes=entry_bytes, is_closed=True)


class Newest(NamedTuple):
    record: Lasting
    segment: int
    sequence: int


@dataclass(slots=True)
class ReplicaIndex:
    number: int = 0
    first: int = 1
    """The first live entry."""
    last: int = 0
    pieces: list[Piece] = field(default_factory=list)
    """Ascending. They may begin below `first`, with entries that are kept for other members."""
    newest: dict[type[Lasting], Newest] = field(default_factory=dict)
    is_destroyed: bool = False

    @property
    def first_stored(self) -> int:
        return pieces[0].first if (pieces := self.pieces) else self.last + 1

    def pieces_from(self, index: int, count_max: int | None = None) -> list[Piece]:
        pieces = self.pieces
        low = bisect_left(pieces, index, key=_last_of)
        return pieces[low : None if count_max is None else low + count_max]

    def live_pieces(self, segment: int) -> list[Piece]:
        """Return the live part of each piece in the segment."""
        return [
            piece if piece.first >= self.first else piece.part(self.first, piece.last)
            for piece in self.pieces_from(self.first)
            if piece.segment == segment
        ]

    def add(self, entries: Sequence[Entry], entry_bytes: int, place: BatchLocation) -> None:
        """Record entries that were appended to the replica's log."""
        tail, last = self.pieces[-1] if self.pieces else None, entries[-1]
        if (
            tail is not None
            and tail.last + 1 == entries[0].index
            and tail.term == last.term
            and tail.segment == place.segment
            and tail.offset // BLOCK_BYTES == place.offset // BLOCK_BYTES
            and not tail.is_closed
        ):
            tail.end, tail.last = place.end, last.index
            tail.entry_bytes += entry_bytes
        else:
            self.pieces += _pieces(entries, entry_bytes, place, is_closed=False)
        self.last = last.index

    def fill(self, entries: Sequence[Entry], entry_bytes: int, place: BatchLocation) -> None:
        """Record that the entries were relocated to `place`, and forget their old location."""
        relocated = _pieces(entries, entry_bytes, place, is_closed=True)
        first, last = entries[0].index, entries[-1].index
        later = self.pieces_from(last + 1)
        if later and later[0].first <= last:
            later[0] = later[0].part(last + 1, later[0].last)
        self.pieces = [*self._pieces_through(first - 1), *relocated, *later]

    def truncate(self, index: int) -> None:
        self.last = min(self.last, index)
        self.pieces = self._pieces_through(index)

    def _pieces_through(self, index: int) -> list[Piece]:
        pieces = self.pieces[: bisect_left(self.pieces, index + 1, key=_first_of)]
        if pieces and pieces[-1].last >= index:
            pieces[-1] = pieces[-1].part(pieces[-1].first, index)
        return pieces

    def reset(self, index: int) -> None:
        """Empty the replica's log, which now starts after `index`."""
        self.pieces = []
        self.first, self.last = index + 1, index

    def release_below(self, index: int) -> None:
        """The entries below `index` are no longer live."""
        self.first = max(self.first, min(index, self.last + 1))

    def forget_below(self, index: int) -> None:
        """Forget the pieces that end below `index`, unless they are live."""
        index = min(index, self.first)
        if self.pieces and self.pieces[0].last < index:
            self.pieces = self.pieces_from(index)

    def join(self, kept: Iterable[Piece], oldest_segment: int) -> None:
        """At a start: add the pieces of the kept segments. Of the pieces that are not live, only those stay
        that reach the live ones without a gap, and that lie in no garbage segment."""
        live = self.pieces_from(self.first)
        released = self.pieces[: len(self.pieces) - len(live)]
        earlier = {piece.last: piece for piece in (*kept, *released) if piece.last < self.first}
        for piece in released:
            if piece.segment < oldest_segment:
                earlier.pop(piece.last, None)
        chain, first = [], min(self.first, live[0].first) if live else self.first
        while (piece_before := earlier.get(first - 1)) is not None:
            chain.append(piece_before)
            first = piece_before.first
        self.pieces = [*reversed(chain), *live]


def _pieces(
    entries: Sequence[Entry], entry_bytes: int, place: BatchLocation, *, is_closed: bool
) -> list[Piece]:
    """Return a piece for each term of the entries."""
    runs = (
        [entries]
        if entries[0].term == entries[-1].term
        else [[*run] for _, run in groupby(entries, _term_of)]
    )
    return [
        Piece(
            run[0].index,
            run[-1].index,
            run[0].term,
            place.segment,
            place.offset,
            place.end,
            place.sequence,
            entry_bytes * len(run) // len(entries),
            is_closed,
        )
        for run in runs
    ]


class Index:
    def __init__(self) -> None:
        self.replicas: dict[Key, ReplicaIndex] = {}
        self.clocks: dict[ShardId, int] = {}
        self.marks: MarksRecord | None = None
        self.clock_pairs: dict[ShardId, ClockPair] = {}
        self.has_lost_track = False

    def replica(self, key: Key) -> ReplicaIndex:
        found = self.replicas.get(key)
        if found is None:
            found = self.replicas[key] = ReplicaIndex()
        return found

    def note(self, record: Record, number: int, payload_bytes: int, place: BatchLocation) -> None:
        if not isinstance(record, NodeRecord):
            replica = self.replica((record.shard, record.incarnation))
            replica.number = number
            _note(replica, record, payload_bytes, place)
        elif isinstance(record, ClockRecord):
            for shard, clock in record.clocks:
                self.clocks[shard] = max(clock, self.clocks.get(shard, 0))
        elif isinstance(record, MarksRecord):
            self.marks = record
        elif isinstance(record, ClockPairs):
            self.clock_pairs.update((pair.shard, pair) for pair in record.pairs)

    def inventory(self, oldest_segment: int) -> Inventory:
        lines = (
            InventoryLine(*key, each.number, LogIndex(each.first), LogIndex(each.last), each.is_destroyed)
            for key, each in sorted(self.replicas.items())
        )
        return Inventory(oldest_segment, self.has_lost_track, tuple(lines))

    def release_below(self, needed: Mapping[Key, LogIndex], kept: Mapping[Key, LogIndex]) -> None:
        """`needed` has the first live index of replicas, and `kept` a lower one whose location is still of
        use."""
        for key, index in needed.items():
            replica = self.replicas.get(key)
            if replica is not None:
                replica.release_below(index)
                replica.forget_below(kept.get(key, index))

    def forget(self, segment: int) -> None:
        """Forget the released entries in a segment that goes, and so all earlier ones of their replicas."""
        for key, pieces in self.pieces_in(segment).items():
            self.replicas[key].forget_below(pieces[-1].last + 1)

    def pieces_in(self, segment: int) -> dict[Key, list[Piece]]:
        found = {
            key: [piece for piece in replica.pieces if piece.segment == segment]
            for key, replica in self.replicas.items()
        }
        return {key: pieces for key, pieces in found.items() if pieces}

    def is_superseded(self, key: Key) -> bool:
        """Whether a later incarnation of the shard exists, which proves that replica `key` was destroyed."""
        return any(shard == key[0] and incarnation > key[1] for shard, incarnation in self.replicas)

    def number_records(self, records: Iterable[Record]) -> list[int]:
        """Return the number that each record would get if the records were written now as one batch.

        A record that does not fit its replica's log is a bug in the caller and fails an assertion. Once on
        disk, a gap or an overlap would be found only at the next start."""
        staged: dict[Key, tuple[int, int]] = {}
        numbers: list[int] = []
        for record in records:
            if isinstance(record, NodeRecord):
                numbers.append(0)
                continue
            key = (record.shard, record.incarnation)
            state = staged.get(key)
            if state is None:
                replica = self.replicas.get(key)
                is_alive = replica is None or not replica.is_destroyed
                assert is_alive or isinstance(record, ShardDestroyed), f"{key} is destroyed"
                state = (0, 0) if replica is None else (replica.number, replica.last)
            number, last = state
            assert number > 0 or self._may_begin(record, key), f"{key} begins with {type(record).__name__}"
            staged[key] = (number + 1, _last_after(record, last))
            numbers.append(number + 1)
        return numbers

    def _may_begin(self, record: Record, key: Key) -> bool:
        """Whether `record` may be the first of replica `key`. It must be the creation, or a quarantine marker
        for a replica whose data is missing. No later incarnation may exist."""
        return isinstance(record, (ShardCreated, Quarantined)) and not self.is_superseded(key)


def _last_after(record: ReplicaRecord, last: int) -> int:
    if isinstance(record, Entries):
        entries = record.entries
        assert entries[0].index == last + 1, f"entries start at {entries[0].index}, the log ends at {last}"
        assert entries[-1].index == last + len(entries), "entries have no successive indexes"
        return entries[-1].index
    if isinstance(record, Truncate):
        return min(record.index, last)
    if isinstance(record, SnapshotInstalled) and not record.origin:
        return record.meta.index
    return last


def _note(replica: ReplicaIndex, record: ReplicaRecord, payload_bytes: int, place: BatchLocation) -> None:
    match record:
        case Entries(_, _, entries):
            replica.add(entries, payload_bytes, place)
        case Relocated(_, _, _, entries):
            replica.fill(entries, payload_bytes, place)
        case Truncate(_, _, index):
            replica.truncate(index)
        case ShardDestroyed():
            replica.is_destroyed = True
            replica.newest = {ShardDestroyed: Newest(record, place.segment, place.sequence)}
            replica.reset(replica.last)
        case SnapshotInstalled(_, _, _, meta, origin):
            replica.newest[SnapshotInstalled] = Newest(record, place.segment, place.sequence)
            if not origin:
                replica.reset(meta.index)
        case HardStateRecord() | ShardCreated() | Quarantined():
            replica.newest[type(record)] = Newest(record, place.segment, place.sequence)
