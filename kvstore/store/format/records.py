"""The values of a tablet's records. See `keys.py` for their keys, and `docs/internals/data_on_disk.md`.

A tablet is the database of one replica. A head is the record of a key's newest version. The shard clock is
the replicated time that log entries carry.

A replaced version is stored as the unchanged head record, so keeping history needs no repacking.
"""

import struct
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from kvstore.errors import Corrupt, Fatal
from kvstore.raft.messages import Configuration
from kvstore.store.format.bounds import StoreLimits
from kvstore.store.results import OK
from kvstore.types import ClockMs, Term

FORMAT: Final = 1

HEAD: Final = struct.Struct(">BQQQ")
"""Flags, revision, create revision and version. The attributes, if flagged, and the value follow."""
HEAD_BYTES: Final = HEAD.size
HAS_ATTRIBUTES: Final = 1
"""Flag: a two-byte length and the msgpack array of `Attributes` precede the value."""
HAS_REFERENCE: Final = 2
"""Flag: a `Reference` stands in place of the value (`kv/large_values.py`)."""
HEAD_VALUE_BYTES_MAX: Final = 4096
"""A value larger than this is stored in a record of its own, not in its key's head record. All replicas must
apply the log alike, so changing this number changes the log's format."""
BEGINNING_BYTES: Final = 16
"""A `Reference` includes this many bytes from the start of its large value. That is enough to read a Redis
key's type and a collection's id without loading the value."""
pack_plain_head = HEAD.pack
unpack_head = HEAD.unpack_from

CHANGE_PUT: Final = 0
CHANGE_DELETE: Final = 1
CHANGE_EXPIRE: Final = 2
CHANGE_KIND: Final = 0x0F
SAME_REVISION: Final = 0x10
"""Flags a change that has the same revision as the previous change, as in a range delete."""
BLANK_KEY: Final = b""
"""The key of a change that only holds a place: a split gave its real key to the other child."""

INLINE_BYTES_MAX: Final = 1024
"""A replaced record up to this size is stored inside the change record. Larger ones are stored separately."""
MARK_EVERY: Final = 16
"""Every 16th version of a key and every deletion leave a version marker. A read at an old revision starts at
the nearest marker, so it follows at most 16 changes."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Attributes(NamedTuple):
    content_type: str | None = None
    lease: bytes | None = None
    """The lease's generation (which tells reuses of an id apart) in 8 bytes, followed by the lease id."""
    deadline_ms: int | None = None


NO_ATTRIBUTES: Final = Attributes()


def pack_head(
    revision: int, create_revision: int, version: int, value: bytes, attributes: Attributes = NO_ATTRIBUTES
) -> bytes:
    if attributes == NO_ATTRIBUTES:
        return HEAD.pack(0, revision, create_revision, version) + value
    packed = _encode(attributes)
    head = HEAD.pack(HAS_ATTRIBUTES, revision, create_revision, version)
    return b"".join((head, len(packed).to_bytes(2, "big"), packed, value))


class Reference(msgspec.Struct, frozen=True, array_like=True, gc=False):
    place: bytes
    """The key of the value's record."""
    value_bytes: int
    beginning: bytes


_decode_reference = msgspec.msgpack.Decoder(Reference).decode


class Values(Protocol):
    """Looks up the large value that a head refers to. Use the engine or the write batch from which the head
    was read."""

    def get(self, record_key: bytes, /) -> bytes | None: ...


class _NoValues:
    def get(self, record_key: bytes, /) -> bytes:
        return b""


NO_VALUES: Final[Values] = _NoValues()
"""Pass this as `Values` if the value is not needed. A large value is then not read, and appears empty."""


def value_and_attributes(record: bytes, values: Values) -> tuple[bytes, Attributes]:
    flags = record[0]
    if not flags:
        return record[HEAD_BYTES:], NO_ATTRIBUTES
    if flags == HAS_ATTRIBUTES:
        end = HEAD_BYTES + 2 + int.from_bytes(record[HEAD_BYTES : HEAD_BYTES + 2], "big")
        return record[end:], Attributes(*_decode(record[HEAD_BYTES + 2 : end]))
    place = reference_of(record).place
    if (value := values.get(place)) is None:
        raise Corrupt(f"the record {place!r} of a large value is missing")
    return value, attributes_of(record)


def item(record: bytes, values: Values) -> list[Any]:
    """Converts a head record to a packed `Item`."""
    flags, revision, create_revision, version = HEAD.unpack_from(record)
    if not flags:
        return [record[HEAD_BYTES:], revision, create_revision, version, None, None, None]
    value, (content_type, lease, deadline_ms) = value_and_attributes(record, values)
    lease_id = None if lease is None else lease[8:]
    return [value, revision, create_revision, version, content_type, lease_id, deadline_ms]


def attributes_of(record: bytes) -> Attributes:
    end = _value_start(record)
    return NO_ATTRIBUTES if end == HEAD_BYTES else Attributes(*_decode(record[HEAD_BYTES + 2 : end]))


def reference_of(record: bytes) -> Reference:
    """Decodes a head's reference to its large value. The head must have the flag `HAS_REFERENCE`."""
    return _decode_reference(record[_value_start(record) :])


def beginning_of(record: bytes) -> bytes:
    """As much of the value as the record itself has: all of it, or its first `BEGINNING_BYTES`."""
    return reference_of(record).beginning if record[0] & HAS_REFERENCE else record[_value_start(record) :]


def value_bytes(record: bytes) -> int:
    return whole_bytes(record) - _value_start(record)


def whole_bytes(record: bytes | None) -> int:
    """The size of a head record including its value, even if that is stored apart. Limits on answers use this
    size."""
    if record is None:
        return 0
    if record[0] & HAS_REFERENCE:
        return _value_start(record) + reference_of(record).value_bytes
    return len(record)


def split_head(record: bytes, place: bytes) -> tuple[bytes, bytes]:
    """Takes the value out of a head record. Returns a new head that refers to the record key `place` instead,
    and the value, which the caller must store under `place`."""
    start = _value_start(record)
    reference = _encode(Reference(place, len(record) - start, record[start : start + BEGINNING_BYTES]))
    return b"%c%b%b" % (record[0] | HAS_REFERENCE, record[1:start], reference), record[start:]


def with_value_of(old: bytes, empty: bytes) -> bytes:
    """Returns the head record `empty`, which has no value yet, with the value of the head record `old` added.
    If `old` only refers to a large value, that reference is copied."""
    return b"%c%b%b" % (empty[0] | old[0] & HAS_REFERENCE, empty[1:], old[_value_start(old) :])


def _value_start(record: bytes) -> int:
    flags = record[0]
    if flags > HAS_ATTRIBUTES | HAS_REFERENCE:
        raise Corrupt(f"head record with unknown flags {flags:#x}")
    if flags & HAS_ATTRIBUTES:
        return HEAD_BYTES + 2 + (record[HEAD_BYTES] << 8 | record[HEAD_BYTES + 1])
    return HEAD_BYTES


def pack_change(
    clock_ms: int, last_revision: int, others: list[bytes], changes: list[Any], offset: int = 0
) -> bytes:
    """Packs the changes of one entry. `others` are the record keys to delete together with this record.

    `changes` has four elements per change: the key, the revision of the replaced version (0 if none), the
    kind with its flags, and the replaced record (True if it is stored under `keys.old`). The first change has
    the record's first revision. Each further change has the next revision, unless it is flagged
    SAME_REVISION."""
    fields = [clock_ms, last_revision, len(changes) // CHANGE_FIELDS, others]
    head = _encode([*fields, offset] if offset else fields)
    return b"".join((len(head).to_bytes(4, "big"), head, _encode(changes)))


CHANGE_FIELDS: Final = 4
SPARED_HISTORY_MS: Final = 5000
"""A lowered bound spares this much history, for watches and transactions. It is part of the log's format."""


class ChangeHead(msgspec.Struct, frozen=True, gc=False):
    clock_ms: int
    last_revision: int
    change_count: int
    others: list[bytes]
    offset: int = 0
    """How many bytes of history the shard had written before this record (`HistorySize.logged_bytes`)."""


class HistorySize(msgspec.Struct, frozen=True, array_like=True):
    """The record `keys.HISTORY_SIZE`. A shard has none until it begins to count its history."""

    bytes_max: int
    """The most bytes of history that the shard keeps. 0 means no bound."""
    logged_bytes: int
    """The size of all history written since this record was created. Compaction does not lower it."""
    lowered_bytes_max: int = 0
    """The bound while disks are short of space. 0 means none, and is not stored."""

    def pack(self) -> bytes:
        return _encode(self if self.lowered_bytes_max else (self.bytes_max, self.logged_bytes))

    def is_exceeded_from(self, oldest: ChangeHead, age_ms: int) -> bool:
        kept_bytes = self.logged_bytes - oldest.offset
        if 0 < self.bytes_max < kept_bytes:
            return True
        return 0 < self.lowered_bytes_max < kept_bytes and age_ms > SPARED_HISTORY_MS


def history_size_of(record: bytes | None) -> HistorySize | None:
    return None if record is None else HistorySize(*_decode(record))


type Logged = tuple[bytes, int, int, int, int, list[bytes], int]
"""Describes a change record: its key, its first revision, and the fields of its `ChangeHead`."""


class Change(NamedTuple):
    revision: int
    key: bytes
    replaced: int
    kind: int
    old: bytes | bool | None


type Replaced = tuple[int, bytes | bool | None]
"""The fields `replaced` and `old` of a `Change`."""


def unpack_change_head(record: bytes) -> ChangeHead:
    return ChangeHead(*_decode(record[4 : 4 + int.from_bytes(record[:4], "big")]))


def unpack_flat_changes(record: bytes) -> list[Any]:
    """Returns the `changes` of `pack_change`."""
    flat: list[Any] = _decode(record[4 + int.from_bytes(record[:4], "big") :])
    return flat


def unpack_changes(first_revision: int, record: bytes) -> list[Change]:
    flat = unpack_flat_changes(record)
    changes = []
    revision = first_revision - 1
    for at in range(0, len(flat), CHANGE_FIELDS):
        key, replaced, kind, old = flat[at : at + CHANGE_FIELDS]
        if not kind & SAME_REVISION:
            revision += 1
        changes.append(Change(revision, key, replaced, kind & CHANGE_KIND, old))
    return changes


class Replacements:
    """A decoded change record, for looking up what its changes have replaced."""

    def __init__(self, first_revision: int, record: bytes) -> None:
        self._first_revision = first_revision
        flat = self._flat = unpack_flat_changes(record)
        self._starts: Sequence[int] = range(0, len(flat), CHANGE_FIELDS)
        """For each revision in the record, the index in `_flat` at which its changes begin."""
        if max(flat[2::CHANGE_FIELDS]) & SAME_REVISION:
            self._starts = [at for at in self._starts if not flat[at + 2] & SAME_REVISION]
        self._known: dict[int, dict[bytes, Replaced]] = {}

    def covers(self, revision: int) -> bool:
        return 0 <= revision - self._first_revision < len(self._starts)

    def at(self, revision: int) -> dict[bytes, Replaced]:
        """Maps each key that was changed at `revision` to the version that the change replaced."""
        if revision not in self._known and self.covers(revision):
            offset, starts = revision - self._first_revision, self._starts
            own = self._flat[starts[offset] : starts[offset + 1] if offset + 1 < len(starts) else None]
            replaced = zip(own[1::CHANGE_FIELDS], own[3::CHANGE_FIELDS], strict=True)
            self._known[revision] = dict(zip(own[::CHANGE_FIELDS], replaced, strict=True))
        return self._known.get(revision, {})


def without_values(result: list[Any]) -> list[Any]:
    """Returns the result with None for the value of every item in it."""
    last = result[-1]
    if result[0] != OK:
        return result
    if isinstance(last, list):
        return [*result[:-1], [None, *last[1:]]]
    if len(result) > 2 and isinstance(result[2], list):
        return [*result[:2], [without_values(each) for each in result[2]], *result[3:]]
    return result


_META: Final = struct.Struct(">BQQQQQQQI")


class Meta(NamedTuple):
    """A tablet's position and counters. Every apply writes this record atomically with the data."""

    applied: int = 0
    applied_term: int = 0
    revision: int = 0
    clock_ms: int = 0
    compacted: int = 0
    """The first revision from which reads and the change log are complete."""
    key_count: int = 0
    session_bytes: int = 0
    state_hash: int = 0

    def pack(self) -> bytes:
        return _META.pack(FORMAT, *self)

    @classmethod
    def unpack(cls, record: bytes) -> Meta:
        if record and record[0] > FORMAT:
            raise Fatal(f"a newer version wrote this tablet: format {record[0]}, this one reads {FORMAT}")
        if len(record) != _META.size or record[0] != FORMAT:
            raise Corrupt(f"meta record of {len(record)} bytes, expected {_META.size}")
        return cls(*_META.unpack(record)[1:])


class SealRecord(msgspec.Struct, frozen=True, array_like=True):
    """The configuration, term and shard clock of the entry that sealed a shard. Its children start with
    them."""

    configuration: Configuration
    term: Term
    clock_ms: ClockMs


NO_FLOOR: Final = -1


class KeySpace(msgspec.Struct, frozen=True, array_like=True):
    """The record `keys.ETCD`. The history of etcd's keys is kept from `floor` on, up to the two limits."""

    history_revisions: int
    history_ms: int
    floor: int = NO_FLOOR
    """The revision of the latest Compact. Reads below it are refused even if the shard still has them."""
    gap: tuple[int, int] | None = None
    """The shard's revision before and after the latest import from an etcd (`EtcdAdvance`). The shard jumped
    over the revisions in between, which only the imported etcd has used."""

    def pack(self) -> bytes:
        """Encodes the record. An unset `gap` is left out, so that the bytes equal those that earlier releases
        write."""
        return _encode(self if self.gap else msgspec.structs.astuple(self)[:-1])


_decode_key_space = msgspec.msgpack.Decoder(KeySpace).decode


def key_space_of(record: bytes | None) -> KeySpace | None:
    return None if record is None else _decode_key_space(record)


_SESSION: Final = struct.Struct(">QQQQ")


class SessionHeader(NamedTuple):
    floor: int
    """The lowest sequence that may still be executed. Lower ones are acknowledged or forgotten."""
    newest: int
    used_ms: int
    """The shard clock of the session's latest command, from which its lifetime counts."""
    kept_bytes: int
    principal: bytes

    def pack(self) -> bytes:
        return _SESSION.pack(self.floor, self.newest, self.used_ms, self.kept_bytes) + self.principal

    @classmethod
    def unpack(cls, record: bytes) -> SessionHeader:
        floor, newest, used_ms, kept_bytes = _SESSION.unpack_from(record)
        return cls(floor, newest, used_ms, kept_bytes, record[_SESSION.size :])


def pack_result(clock_ms: int, body_hash: bytes | None, runs: list[list[Any]]) -> bytes:
    """Packs the stored results of one request. `runs` groups the results of consecutive ops, in ascending
    order: `[[index of the first op, [result, ...]], ...]`."""
    return _encode([clock_ms, body_hash, runs])


def unpack_result(record: bytes) -> tuple[int, bytes | None, list[list[Any]]]:
    clock_ms, body_hash, runs = _decode(record)
    return clock_ms, body_hash, runs


def pack_limits(limits: StoreLimits) -> bytes:
    return _encode(limits)


def unpack_limits(record: bytes) -> StoreLimits:
    return msgspec.msgpack.decode(record, type=StoreLimits)
