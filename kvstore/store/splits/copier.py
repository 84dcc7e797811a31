"""Fills the tablets of a shard's two children while the shard still serves.

A tablet is the database of one replica. A cursor passes once over the parent's records, a slice at a time.
Writes behind the cursor are copied at once. Writes ahead of it make it advance, or it might never catch up
with appended records. The children's totals are updated with every write, so little is left to do when the
parent is sealed.

A large write would take too long to copy at once, so it is *deferred* to later slices. If another follows
before it is copied, the parent applies nothing until it is. So writers cannot outrun the copy.

The children depend only on the sealed tablet: not on when the copy began, or on how it was sliced."""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from kvstore.base.checksums import crc32c, extend_crc
from kvstore.errors import DiskFull, Fatal
from kvstore.placement.hashing import ShardMap
from kvstore.raft import membership
from kvstore.raft.messages import SnapshotMeta
from kvstore.store.counters.apply import room_taken_by
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.format.records import Meta
from kvstore.store.splits.halves import Halves, Writes, registration_count
from kvstore.types import LogIndex, ShardId

if TYPE_CHECKING:
    from kvstore.store.machine import Machine

SLICE_RECORDS_MAX: Final = 128
SLICE_BYTES_MAX: Final = 128 << 10
"""A slice ends with the record that reaches either bound. It then takes one or two milliseconds."""
FOLLOWED_RECORDS_MAX: Final = 20_000
FOLLOWED_BYTES_MAX: Final = 16 << 20
"""A larger write of the parent is deferred."""
SLICES_PER_APPLY: Final = 8
"""This many slices of a deferred write take about as long as the slice of an apply that they replace."""
CHANGE_WEIGHT: Final = 8
"""The bytes of a change record count this many times, because each of its changes is decoded and hashed."""
FIRST_INDEX: Final = LogIndex(1)
"""A child starts as if from a snapshot at this index. At index 0, its leader would treat the empty log as the
whole history, and send a new replica no snapshot."""

_END: Final = b"\xff"
"""Sorts after the key of every record."""


class Copier:
    """Copies the tablet of `shard` into the empty engines of its low and its high child.

    Call `step` until `is_whole`, and `finish` once the parent is sealed. The caller owns the two engines, and
    must call `stop` or `finish` before it closes them or the parent. It may flush them at any time.

    `step` and `finish` raise DiskFull or Fatal if the copy has failed, also if that happened during an apply.
    The engines are then useless. The parent is never affected."""

    def __init__(
        self, parent: Machine, shard_map: ShardMap, shard: ShardId, low: Engine, high: Engine
    ) -> None:
        assert parent.on_write is None, "a tablet has one copier at a time"
        self._parent = parent
        self._halves = Halves(parent.engine, shard_map, shard)
        self._children = (_Child(low), _Child(high))
        self._cursor = b""
        """The records with lower keys have been copied."""
        self._deferred: deque[tuple[list[bytes], bytes]] = deque()
        """For each of at most two large writes: the keys that are still to be copied, and the cursor then."""
        self._owed_slices = 0.0
        """How many extra slices must still be copied to make up for new writes that landed ahead of the
        cursor."""
        self.failure: DiskFull | Fatal | None = None
        self.copied_count = 0
        """The number of records that the cursor has passed."""
        parent.on_write, parent.delays_apply = self._follow, self._delays_apply

    @property
    def has_passed_all(self) -> bool:
        """Whether the cursor is at the end. Only deferred writes may then be left to copy."""
        return self._cursor == _END

    @property
    def is_whole(self) -> bool:
        """Whether all records are copied. A large write of the parent makes it false again."""
        return self.has_passed_all and not self._deferred and self.failure is None

    def step(self, records_max: int = SLICE_RECORDS_MAX) -> None:
        """Copies the next slice of the deferred writes, and the next at the cursor, if there are any."""
        self._check()
        if self._deferred:
            self._catch_up(records_max)
        self._advance(records_max)

    def _advance(self, records_max: int) -> None:
        self._check()
        if self.has_passed_all:
            return
        pairs: list[tuple[bytes, bytes]] = []
        following, count, byte_count = _END, 0, 0
        for key, record in self._parent.engine.scan(self._cursor, _END):
            if count >= records_max or byte_count >= SLICE_BYTES_MAX:
                following = key
                break
            pairs.append((key, record))
            if key[:1] == keys.HEAD:
                count += 1
                byte_count += len(key) + len(record)
            else:
                count += 1 + registration_count(key, record)
                byte_count += _weighted_bytes(key, record)
        # Only the registrations of leases can have reached a child before the cursor.
        self._copy(pairs, are_new=following < keys.LEASE_SHARD[:1])
        self._check()
        self._cursor = following
        self.copied_count += len(pairs)

    def _catch_up(self, records_max: int) -> None:
        found: Writes = {}
        (oldest, cursor), byte_count = self._deferred[0], 0
        while oldest and len(found) < records_max and byte_count < SLICE_BYTES_MAX:
            key = oldest.pop()
            record = found[key] = self._parent.engine.get(key)
            byte_count += _weighted_bytes(key, record or b"")
        if not oldest:
            self._deferred.popleft()
        self._copy_passed(found)
        self._keep_up(found, cursor)
        self._check()

    def finish(self) -> SnapshotMeta:
        """Completes the children of a sealed parent, and returns the position at which both start. Its work
        does not grow with the number of keys. The children are durable only after their next flush."""
        self._check()
        seal, packed = self._parent.seal, self._parent.engine.get(keys.META)
        assert self.is_whole, "the cursor has not reached the end"
        assert seal is not None, "the parent is not sealed"
        assert packed is not None, "a sealed tablet has no meta record"
        self.stop()
        meta = Meta.unpack(packed)._replace(applied=FIRST_INDEX, applied_term=seal.term)
        for child in self._children:
            child.finish(meta, membership.encode(seal.configuration))
        return SnapshotMeta(FIRST_INDEX, seal.term, seal.configuration)

    def stop(self) -> None:
        """Stops following the parent. May be called repeatedly."""
        if self._parent.on_write == self._follow:
            self._parent.on_write = self._parent.delays_apply = None

    def _check(self) -> None:
        if self.failure is not None:
            raise self.failure
        assert self._parent.on_write == self._follow, "the copier was stopped"

    def _follow(self, writes: Mapping[bytes, bytes | None]) -> None:
        sizes = map(len, filter(None, writes.values()))
        if len(writes) > FOLLOWED_RECORDS_MAX or sum(sizes) > FOLLOWED_BYTES_MAX:
            self._deferred.append((list(writes), self._cursor))
        else:
            self._copy_passed(writes)
            self._keep_up(writes, self._cursor)

    def _delays_apply(self) -> bool:
        if len(self._deferred) < 2:
            return False
        try:
            for _ in range(SLICES_PER_APPLY):
                if len(self._deferred) > 1:
                    self._catch_up(SLICE_RECORDS_MAX)
        except (DiskFull, Fatal) as error:
            self._fail(error)
        return True

    def _copy_passed(self, writes: Mapping[bytes, bytes | None]) -> None:
        # Copy the writes behind the cursor now; the cursor will reach the others. The exception is a lease's
        # registrations (the records of which shards use it). They are copied together with their lease, so a
        # child may already have them even if they lie ahead of the cursor.
        cursor = self._cursor
        self._copy(sorted(pair for pair in writes.items() if pair[0] < cursor or _is_registration(pair[0])))

    def _keep_up(self, writes: Mapping[bytes, bytes | None], cursor: bytes) -> None:
        """Copies as much extra data as was written ahead of `cursor`, so that the copy ends even under
        constant writes. Only writes to the kind of record that the cursor is in (the same first byte) count.
        Kinds that sort later may grow freely until the cursor reaches them."""
        if self.has_passed_all:
            return
        for key, value in writes.items():
            if value is not None and key >= cursor and key[:1] == cursor[:1]:
                self._owed_slices += 1 / SLICE_RECORDS_MAX + _weighted_bytes(key, value) / SLICE_BYTES_MAX
        try:
            while self._owed_slices >= 1:
                self._owed_slices -= 1
                self._advance(SLICE_RECORDS_MAX)
        except (DiskFull, Fatal) as error:
            self._fail(error)

    def _copy(self, pairs: Iterable[tuple[bytes, bytes | None]], *, are_new: bool = False) -> None:
        try:
            for child, writes in zip(self._children, self._halves.divide(pairs), strict=True):
                child.write(writes, are_new=are_new)
        except (DiskFull, Fatal) as error:
            self._fail(error)

    def _fail(self, error: DiskFull | Fatal) -> None:
        self.failure = error
        self.stop()


def _weighted_bytes(key: bytes, record: bytes) -> int:
    return (len(key) + len(record)) * (CHANGE_WEIGHT if key[:1] == keys.CHANGE else 1)


def _is_registration(record_key: bytes) -> bool:
    return record_key.startswith(keys.LEASE_SHARD)


class _Child:
    """The tablet of one child, and the totals over its records."""

    def __init__(self, engine: Engine) -> None:
        assert next(engine.scan(b"", _END), None) is None, "a child's tablet is not empty"
        self._engine = engine
        self._key_count = 0
        self._crc_sum = 0
        self._room_taken: Counter[bytes] = Counter()
        """The bytes that the rate limit counters of each group occupy."""

    def write(self, writes: Writes, *, are_new: bool = False) -> None:
        if writes:
            if not are_new:
                self._add(-1, zip(writes, self._engine.get_many(list(writes)), strict=True))
            self._add(1, writes.items())
            self._engine.write(writes)

    def _add(self, sign: int, pairs: Iterable[tuple[bytes, bytes | None]]) -> None:
        crc_sum = key_count = 0
        for key, value in pairs:
            if value is not None:
                crc_sum += extend_crc(crc32c(key), value)
                kind = key[:1]
                if kind == keys.HEAD:
                    key_count += 1
                elif kind == keys.COUNTER:
                    group, byte_count = room_taken_by(key, value)
                    self._room_taken[group] += sign * byte_count
        self._crc_sum += sign * crc_sum
        self._key_count += sign * key_count

    def finish(self, meta: Meta, configuration: bytes) -> None:
        taken = self._room_taken
        self.write({keys.counter_room(group): keys.number(taken[group]) for group in taken if taken[group]})
        meta = meta._replace(key_count=self._key_count, state_hash=self._crc_sum % (1 << 32))
        self._engine.write({keys.META: meta.pack(), keys.CONFIGURATION: configuration})
