"""Deletes old versions: a few with each entry, and more with the op `CompactHistory`.

A replaced version is stored in the change record of the entry that replaced it. So compaction deletes the
oldest change records, with the version markers and large versions that they name, and needs no search. It
depends only on replicated state: all replicas delete the same records at the same index.

A change record is deleted when the next one is older than `history_ms` or more than `history_revisions` back.
`compacted` becomes the first revision of the oldest remaining record. The newest record is never deleted, so
`CompactHistory` puts a blank change behind it if it is large. In the shard of etcd's key space, a record must
also be below the floor that etcd's clients have set, or be beyond the limits of that key space. While the
history is larger than `BoundHistory` allows, only pins keep its oldest record. `LowerHistoryBound` does
the same for records that are older than a few seconds.

If a revision is logged in parts, its first part decides when all of them expire. The others are deleted
before it, a few with each entry, and the revision counts as compacted as soon as one is gone.

A backup may take longer than the history lasts, so it pins its revision. A pin expires unless it is renewed,
so an abandoned backup does not block compaction for long. A pin with a name can also be released.

The pin of a change reader is weaker. It does not keep the shard from splitting, since both
children inherit it, and it yields to a `CompactHistory` that names a revision.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice, pairwise
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from kvstore.store import outage_spans
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.format.bounds import StoreLimits
from kvstore.store.format.records import (
    BLANK_KEY,
    CHANGE_PUT,
    ChangeHead,
    HistorySize,
    KeySpace,
    Logged,
    Meta,
    key_space_of,
)
from kvstore.store.kv.ops import BoundHistory, CompactHistory, CompactResult, LowerHistoryBound
from kvstore.store.ops import applies
from kvstore.store.results import OK, Ok
from kvstore.store.write_batch import WriteBatch

CHANGES_PER_ENTRY: Final = 64
"""An entry compacts this many changes plus twice the number that it made, so compaction keeps up with any
load."""
CHANGES_PER_OP: Final = 1000
_SMALL_CHANGE_BYTES: Final = 64
_PARTS_PER_STEP: Final = 4
_RECORDS_AHEAD: Final = 32
_RECORDS_KEPT: Final = 1024
"""The most change records that are cached as they are written, so that compaction need not read them again.
With 100 changes per record, that covers the default `history_revisions`."""
_KEPT_BYTES_MAX: Final = 32 << 10
"""A change record that names more bytes of keys is loaded only when its turn is near."""
PINS_MAX: Final = 16
_HOLDING: Final = (keys.PINS, keys.NAMED_PINS, keys.CHANGE_READER_PINS, keys.ETCD, keys.LONG_OUTAGES)

Pins = dict[int, int]
"""Maps each pinned revision to the time, in the shard's replicated clock, at which the pin expires."""
NamedPins = dict[bytes, tuple[int, int]]
"""Maps each backup's id to its pin: the revision that is kept from compaction, and the time at which the pin
expires."""
_decode_pins = msgspec.msgpack.Decoder(Pins).decode
_decode_named_pins = msgspec.msgpack.Decoder(NamedPins).decode

type Get = Callable[[bytes], bytes | None]
type Scan = Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]]


class _Record(msgspec.Struct, gc=False):
    key: bytes
    first_revision: int
    head: ChangeHead

    @property
    def has_parts(self) -> bool:
        return len(self.key) > len(keys.CHANGE) + 8

    @property
    def is_large(self) -> bool:
        head = self.head
        if self.has_parts or head.change_count > CHANGES_PER_ENTRY:
            return True
        return any(key.startswith((keys.OLD, keys.VALUE)) for key in head.others)


class _Holds(NamedTuple):
    """The pins and other reasons for which history is kept longer than the shard's own limits say."""

    pins: Pins
    change_readers: NamedPins
    etcd: KeySpace | None
    outages: outage_spans.Spans

    @classmethod
    def read(cls, get: Get, clock_ms: int) -> _Holds:
        pins, change_readers = _all_pins(get, clock_ms), change_reader_pins(get, clock_ms)
        return cls(pins, change_readers, key_space_of(get(keys.ETCD)), outage_spans.read(get))

    def is_due(
        self,
        record: _Record,
        following: _Record,
        now: WriteBatch | Meta,
        limits: StoreLimits,
        size: HistorySize | None,
        through: int,
    ) -> bool:
        """Whether the change record `record` may be deleted. `following` is the next change record, or
        `record` itself if it is the newest."""
        last, since_ms, etcd = record.head.last_revision, following.head.clock_ms, self.etcd
        before = last + 1 if following is record else following.first_revision
        if last > through:
            if self.outages and since_ms < self.outages[-1][1]:
                since_ms += outage_spans.ms_since(self.outages, since_ms)
            if size is None or not size.is_exceeded_from(record.head, now.clock_ms - since_ms):
                since = _aged_from(before, etcd)
                if not _is_beyond(since, since_ms, now, limits):
                    return False
                if etcd and before > etcd.floor and not _is_beyond(since, since_ms, now, etcd):
                    return False
            if self.change_readers and _holds_back(self.change_readers.values(), before, now.clock_ms):
                return False
        return not self.is_pinned(before, now.clock_ms)

    def is_pinned(self, before: int, clock_ms: int) -> bool:
        return bool(self.pins) and _holds_back(self.pins.items(), before, clock_ms)


def _holds_back(pins: Iterable[tuple[int, int]], before: int, clock_ms: int) -> bool:
    return any(revision < before and clock_ms < until_ms for revision, until_ms in pins)


class Compaction:
    def __init__(self) -> None:
        self._oldest: deque[_Record] = deque()
        """The oldest change records, without gaps."""
        self._holds: _Holds | None = None

    def reset(self) -> None:
        self._oldest.clear()
        self._holds = None

    def step(self, batch: WriteBatch, logged: Logged | None) -> None:
        """Deletes history beyond the limits. `logged` is the change record of the current entry."""
        budget = CHANGES_PER_ENTRY
        if logged is not None:
            key, first_revision, clock_ms, last_revision, count, others, offset = logged
            budget += 2 * count
            known = self._oldest
            # Cache the new record only if that leaves no gap.
            is_next = known and known[-1].head.last_revision + 1 == first_revision
            if is_next and len(known) < _RECORDS_KEPT and _is_light(others):
                head = ChangeHead(clock_ms, last_revision, count, others, offset)
                known.append(_Record(key, first_revision, head))
            if batch.history_size is not None:
                # The history is bounded in bytes, so raise the budget by how much this entry has added.
                # Making room for one large write may take the deletion of many small changes.
                budget += min(
                    (batch.history_size.logged_bytes - offset) // _SMALL_CHANGE_BYTES, CHANGES_PER_OP
                )
        self._delete(batch, budget, 0)

    def catch_up(self, batch: WriteBatch, through: int) -> CompactResult:
        """Applies the op `CompactHistory`: deletes one slice of the history that has expired or lies up to
        `through`."""
        has_more = self._delete(batch, CHANGES_PER_OP, through)
        holds, is_pinned = self._holds, False
        assert holds is not None
        if not has_more and self._oldest:
            oldest = self._oldest[0]
            is_pinned = holds.is_pinned(oldest.head.last_revision + 1, batch.clock_ms)
            is_newest = len(self._oldest) == 1 and not batch.changes
            if (
                is_newest
                and oldest.is_large
                and holds.is_due(oldest, oldest, batch, batch.limits, batch.history_size, through)
            ):
                batch.changes.extend((BLANK_KEY, 0, CHANGE_PUT | batch.take_revision(), None))
                has_more = True
        return CompactResult(OK, batch.revision, batch.compacted, has_more, is_pinned)

    def is_overdue(self, engine: Engine, now: Meta, limits: StoreLimits) -> bool:
        """Whether `CompactHistory` would find work at the clock of `now`. Changes nothing."""
        known = list(islice(self._oldest, 2))
        if len(known) < 2:
            start = known[0].key if known else keys.CHANGE
            known = list(islice(_records(engine.scan, start), 2))
        if not known or (len(known) == 1 and not known[0].is_large):
            return False
        size = records.history_size_of(engine.get(keys.HISTORY_SIZE))
        return _Holds.read(engine.get, now.clock_ms).is_due(known[0], known[-1], now, limits, size, 0)

    def expired_through(self, engine: Engine, now: Meta, limits: StoreLimits) -> int:
        """The last revision of the next slice of history that would be deleted if there were neither change
        readers nor a lowered bound. 0 if there is none. Changes nothing."""
        first = self._first(engine)
        if first is None:
            return 0
        holds = _Holds.read(engine.get, now.clock_ms)._replace(change_readers={})
        size = records.history_size_of(engine.get(keys.HISTORY_SIZE))
        size = size and replace(size, lowered_bytes_max=0)
        through, budget = 0, CHANGES_PER_OP
        for record, following in pairwise(chain(_records(engine.scan, first.key), [None])):
            assert record is not None
            is_deletable = budget > 0 and (following is not None or record.is_large)
            if not is_deletable or not holds.is_due(record, following or record, now, limits, size, 0):
                break
            through, budget = record.head.last_revision, budget - record.head.change_count
        return through

    def is_pinned(self, engine: Engine, clock_ms: int) -> bool:
        """Whether a backup or a change reader keeps the oldest change record. Changes nothing."""
        first, holds = self._first(engine), _Holds.read(engine.get, clock_ms)
        pins = (*holds.pins.items(), *holds.change_readers.values())
        return first is not None and _holds_back(pins, first.head.last_revision + 1, clock_ms)

    def oldest_offset(self, engine: Engine) -> int | None:
        """The `ChangeHead.offset` of the oldest change record, if there is one. Changes nothing."""
        first = self._first(engine)
        return None if first is None else first.head.offset

    def _first(self, engine: Engine) -> _Record | None:
        return self._oldest[0] if self._oldest else next(_records(engine.scan, keys.CHANGE), None)

    def _delete(self, batch: WriteBatch, budget: int, through: int) -> bool:
        """Deletes about `budget` changes at most. Returns whether the budget has run out."""
        writes = batch.writes
        if self._holds is None or not writes.keys().isdisjoint(_HOLDING):
            self._holds = _Holds.read(batch.get, batch.clock_ms)
        while budget > 0:
            if len(self._oldest) < 2 and not self._read_ahead(batch):
                return False
            oldest, following = self._oldest[0], self._oldest[1]
            if not self._holds.is_due(oldest, following, batch, batch.limits, batch.history_size, through):
                return False
            # After a restore, `compacted` may already be above the remaining records.
            batch.compacted = max(batch.compacted, following.first_revision)
            if oldest.has_parts and _delete_parts(batch, oldest.first_revision):
                return True
            for other in oldest.head.others:
                writes[other] = None
            writes[oldest.key] = None
            budget -= oldest.head.change_count
            self._oldest.popleft()
        return True

    def _read_ahead(self, batch: WriteBatch) -> bool:
        """Loads more of the oldest records. Returns False if fewer than two exist."""
        start = keys.CHANGE
        if self._oldest:
            last = self._oldest[-1]
            if last.head.last_revision == batch.revision:
                return False
            start = last.key + b"\x00"
        for record in islice(_records(batch.scan, start), _RECORDS_AHEAD - len(self._oldest)):
            self._oldest.append(record)
            if len(self._oldest) >= 2 and not _is_light(record.head.others):
                break
        return len(self._oldest) >= 2


def _is_light(record_keys: Iterable[bytes]) -> bool:
    return sum(map(len, record_keys)) <= _KEPT_BYTES_MAX


@applies(CompactHistory)
def _apply_compact(batch: WriteBatch, op: CompactHistory) -> CompactResult:
    return batch.compaction.catch_up(batch, op.through)


@applies(BoundHistory)
def _apply_bound(batch: WriteBatch, op: BoundHistory) -> Ok:
    batch.set_history_size(replace(batch.history_size or HistorySize(0, 0), bytes_max=op.bytes_max))
    return Ok(OK)


@applies(LowerHistoryBound)
def _apply_lower_bound(batch: WriteBatch, op: LowerHistoryBound) -> Ok:
    batch.set_history_size(replace(batch.history_size or HistorySize(0, 0), lowered_bytes_max=op.bytes_max))
    return Ok(OK)


def _delete_parts(batch: WriteBatch, revision: int) -> bool:
    """Deletes a few of the records (parts) in which a large revision is stored, but never its first part.
    Returns False if no other part was left to delete."""
    parts = list(islice(batch.later_parts(revision), _PARTS_PER_STEP))
    for key, record in parts:
        batch.writes.update(dict.fromkeys((*records.unpack_change_head(record).others, key)))
    return bool(parts)


def _records(scan: Scan, start: bytes) -> Iterator[_Record]:
    """Yields the change records from `start` on. For a revision that is logged in parts, it yields only the
    first part."""
    while True:
        for key, record in scan(start, keys.CHANGE_END):
            revision, ordinal = keys.change_place(key)
            if ordinal:
                start = keys.change(revision + 1)
                break
            yield _Record(key, revision, records.unpack_change_head(record))
        else:
            return


def _aged_from(revision: int, etcd: KeySpace | None) -> int:
    """Returns the revision from which a change record's age in revisions is counted. An import from etcd
    makes the shard's revision jump, which would make all earlier records look old at once. So their age
    counts from the end of the jump."""
    return max(revision, etcd.gap[1]) if etcd and etcd.gap else revision


def _is_beyond(revision: int, since_ms: int, now: WriteBatch | Meta, limits: StoreLimits | KeySpace) -> bool:
    return revision + limits.history_revisions <= now.revision or since_ms + limits.history_ms < now.clock_ms


# ---- pins ----------------------------------------------------------------------------------------


def pins_in_force(batch: WriteBatch) -> Pins:
    return _all_pins(batch.get, batch.clock_ms)


def _all_pins(get: Get, clock_ms: int) -> Pins:
    pins = _unnamed_pins(get, clock_ms)
    for revision, until_ms in _named_pins(get, clock_ms).values():
        pins[revision] = max(pins.get(revision, 0), until_ms)
    return pins


def _unnamed_pins(get: Get, clock_ms: int) -> Pins:
    record = get(keys.PINS)
    pins = {} if record is None else _decode_pins(record)
    return {revision: until_ms for revision, until_ms in pins.items() if clock_ms < until_ms}


def change_reader_pins(get: Get, clock_ms: int) -> NamedPins:
    return _named_pins(get, clock_ms, keys.CHANGE_READER_PINS)


def _named_pins(get: Get, clock_ms: int, record_key: bytes = keys.NAMED_PINS) -> NamedPins:
    record = get(record_key)
    pins = {} if record is None else _decode_named_pins(record)
    return {name: each for name, each in pins.items() if clock_ms < each[1]}


def pin(batch: WriteBatch, revision: int, length_ms: int) -> None:
    """Keeps `revision` readable for at least `length_ms`."""
    pins = _unnamed_pins(batch.get, batch.clock_ms)
    pins[revision] = max(pins.get(revision, 0), batch.clock_ms + length_ms)
    if len(pins) > PINS_MAX:
        # A pin also keeps all later revisions, so the two highest pins can be merged into the lower.
        lower, highest = sorted(pins)[-2:]
        pins[lower] = max(pins[lower], pins.pop(highest))
    batch.writes[keys.PINS] = msgspec.msgpack.encode(dict(sorted(pins.items())))


def pin_named(batch: WriteBatch, name: bytes, revision: int, length_ms: int) -> None:
    """Like `pin`, but a length of 0 releases the pin. If `PINS_MAX` named pins exist already, it sets an
    unnamed one."""
    pins = _named_pins(batch.get, batch.clock_ms)
    if not length_ms:
        pins.pop(name, None)
    elif name in pins or len(pins) < PINS_MAX:
        # Never raise the revision of an existing pin. A late duplicate of the request "pin the newest
        # revision" would otherwise move the pin past the revision that the backup is reading.
        pins[name] = min(revision, pins[name][0] if name in pins else revision), batch.clock_ms + length_ms
    else:
        pin(batch, revision, length_ms)
    batch.writes[keys.NAMED_PINS] = msgspec.msgpack.encode(dict(sorted(pins.items()))) if pins else None


def extend_pins(batch: WriteBatch, outage_ms: int) -> None:
    """Extends the pins that were in force when an outage began, because nobody could renew them."""
    began_ms, encode = batch.clock_ms - outage_ms, msgspec.msgpack.encode
    if pins := _unnamed_pins(batch.get, began_ms):
        batch.writes[keys.PINS] = encode({revision: ms + outage_ms for revision, ms in pins.items()})
    for key in (keys.NAMED_PINS, keys.CHANGE_READER_PINS):
        if named := _named_pins(batch.get, began_ms, key):
            batch.writes[key] = encode({name: (first, ms + outage_ms) for name, (first, ms) in named.items()})


def pin_changes(batch: WriteBatch, name: bytes, revision: int, length_ms: int) -> None:
    """Sets or releases the pin of a change reader, as the op `PinChanges` describes."""
    pins = change_reader_pins(batch.get, batch.clock_ms) if name else {}
    pins.pop(name, None)
    if name and length_ms and len(pins) < PINS_MAX:
        pins[name] = revision, batch.clock_ms + length_ms
    batch.writes[keys.CHANGE_READER_PINS] = (
        msgspec.msgpack.encode(dict(sorted(pins.items()))) if pins else None
    )
