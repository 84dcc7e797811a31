"""The record types of the log, and their encoding.

A replica is identified by its shard and its *incarnation*, which numbers the shard's successive replicas. Its
*tablet* is its database. A batch's *sequence* is its serial number in the log.

A record belongs to one replica, except for the `NodeRecord`s, which belong to the node. Its
fixed-width row in the batch's table has type, replica, number, term, index and the payload's length and
checksum; the payload is msgpack. `number` counts the records ever written for the replica, so a gap shows
that a damaged part of the log held records of this replica. The format is in
`docs/internals/data_on_disk.md`. Type codes are never reused.
"""

import struct
from typing import Final, NamedTuple

import msgspec

from kvstore.errors import Corrupt
from kvstore.raft.messages import Configuration, Entry, SnapshotMeta
from kvstore.types import Incarnation, LogIndex, Mark, NodeId, ReplicaId, ShardId, Term

ENTRIES: Final = 1
HARD_STATE: Final = 2
TRUNCATE: Final = 3
SNAPSHOT_INSTALLED: Final = 4
SHARD_CREATED: Final = 5
SHARD_DESTROYED: Final = 6
QUARANTINED: Final = 7
RELOCATED: Final = 8
CLOCK: Final = 9
INVENTORY: Final = 10
MARKS: Final = 11
CLOCK_PAIRS: Final = 12

KIND_NAMES: Final = {
    ENTRIES: "entries",
    HARD_STATE: "hard-state",
    TRUNCATE: "truncate",
    SNAPSHOT_INSTALLED: "snapshot-installed",
    SHARD_CREATED: "shard-created",
    SHARD_DESTROYED: "shard-destroyed",
    QUARANTINED: "quarantined",
    RELOCATED: "relocated",
    CLOCK: "clock",
    INVENTORY: "inventory",
    MARKS: "marks",
    CLOCK_PAIRS: "clock-pairs",
}

ROW = struct.Struct("<B3xIIIQQQI")
"""kind, shard, incarnation, payload bytes, number, term, index, CRC32C of the payload."""

Key = tuple[ShardId, Incarnation]
"""Identifies a replica on this node."""


class Entries(msgspec.Struct, frozen=True):
    """Raft entries with consecutive indexes, directly after the last index of the replica's log. To overwrite
    entries, write a `Truncate` first."""

    shard: ShardId
    incarnation: Incarnation
    entries: tuple[Entry, ...]


class HardStateRecord(msgspec.Struct, frozen=True):
    shard: ShardId
    incarnation: Incarnation
    term: Term
    vote: ReplicaId | None
    commit: LogIndex


class Truncate(msgspec.Struct, frozen=True):
    """Discards the entries above `index`."""

    shard: ShardId
    incarnation: Incarnation
    index: LogIndex


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """The commit point of a snapshot install: the tablet is `directory`, and the log is empty and starts
    after `meta.index`. Must not be written for a log that contains (meta.index, meta.term), because the
    entries after that one may be acknowledged (pitfall 15 in docs/pitfalls.md; Raft figure 13, step 6)."""

    shard: ShardId
    incarnation: Incarnation
    directory: str
    meta: SnapshotMeta
    origin: int = 0
    """0 in the original record. When the record is copied out of an old segment: the sequence of the batch
    that it came from. Such a copy does not reset the log."""


class ShardCreated(msgspec.Struct, frozen=True):
    """A replica's first record: its log is empty, its tablet is `directory`."""

    shard: ShardId
    incarnation: Incarnation
    directory: str
    configuration: Configuration


class ShardDestroyed(msgspec.Struct, frozen=True):
    """A replica's last record. The replica never comes back under this incarnation."""

    shard: ShardId
    incarnation: Incarnation


class Quarantined(msgspec.Struct, frozen=True):
    shard: ShardId
    incarnation: Incarnation
    reason: str


class Relocated(msgspec.Struct, frozen=True):
    """Copies of live entries from a segment that is about to be dropped. They fill in their range and never
    truncate entries that were appended since (pitfall 27)."""

    shard: ShardId
    incarnation: Incarnation
    origin: int
    """The sequence of the batch that held the first entry. A truncation written after that batch also applies
    to these copies."""
    entries: tuple[Entry, ...]


class ClockRecord(msgspec.Struct, frozen=True):
    """The replicated clock of each shard, in ms. When all nodes restart, the clocks resume from there."""

    clocks: tuple[tuple[ShardId, int], ...]


class MarksRecord(msgspec.Struct, frozen=True, array_like=True):
    """What shows whether a data directory is an older copy (`node/rollback/marks.py`). The newest counts."""

    own: Mark
    place: str
    """`Files.place` of the log, or "" if no peer may vouch for the directory."""
    heard: dict[NodeId, Mark]
    gone: tuple[NodeId, ...]


class ClockPair(NamedTuple):
    """A shard's clock and this node's Unix time at one moment."""

    shard: ShardId
    clock_ms: int
    wall_ms: int


class ClockPairs(msgspec.Struct, frozen=True):
    """Each pair replaces the shard's earlier one. After a restart, it tells how much time has passed."""

    pairs: tuple[ClockPair, ...]


class InventoryLine(msgspec.Struct, frozen=True, array_like=True):
    shard: ShardId
    incarnation: Incarnation
    number: int
    """The number of the replica's last record before this batch."""
    first: LogIndex
    """Entries below this index may be missing, because the replica host has released them."""
    last: LogIndex
    is_destroyed: bool


class Inventory(msgspec.Struct, frozen=True, array_like=True):
    """Lists what the log must contain just before this batch. Every segment starts with an inventory."""

    oldest_segment: int
    """Segments with lower numbers are garbage."""
    has_lost_track: bool
    """Damage may at some time have erased all records of a replica."""
    replicas: tuple[InventoryLine, ...]


ReplicaRecord = (
    Entries
    | HardStateRecord
    | Truncate
    | SnapshotInstalled
    | ShardCreated
    | ShardDestroyed
    | Quarantined
    | Relocated
)
NodeRecord = ClockRecord | ClockPairs | MarksRecord | Inventory
Record = ReplicaRecord | NodeRecord

type Coded = tuple[int, int, int, int, int, bytes]
"""kind, shard, incarnation, term, index, payload."""

_encode = msgspec.msgpack.Encoder().encode
decode_entries = msgspec.msgpack.Decoder(tuple[Entry, ...]).decode
_decode_vote = msgspec.msgpack.Decoder(ReplicaId | None).decode
_decode_installed = msgspec.msgpack.Decoder(tuple[str, Configuration, int]).decode
_decode_created = msgspec.msgpack.Decoder(tuple[str, Configuration]).decode
_decode_reason = msgspec.msgpack.Decoder(str).decode
_decode_relocated = msgspec.msgpack.Decoder(tuple[int, tuple[Entry, ...]]).decode
_decode_clocks = msgspec.msgpack.Decoder(tuple[tuple[ShardId, int], ...]).decode
_decode_marks = msgspec.msgpack.Decoder(MarksRecord).decode
_decode_pairs = msgspec.msgpack.Decoder(tuple[ClockPair, ...]).decode
_decode_inventory = msgspec.msgpack.Decoder(Inventory).decode


def encode(record: Record) -> Coded:
    match record:
        case Entries(shard, incarnation, entries):
            first = entries[0]
            return ENTRIES, shard, incarnation, first.term, first.index, _encode(entries)
        case HardStateRecord(shard, incarnation, term, vote, commit):
            return HARD_STATE, shard, incarnation, term, commit, _encode(vote)
        case Truncate(shard, incarnation, index):
            return TRUNCATE, shard, incarnation, 0, index, b""
        case SnapshotInstalled(shard, incarnation, directory, meta, origin):
            payload = _encode((directory, meta.configuration.fields(), origin))
            return SNAPSHOT_INSTALLED, shard, incarnation, meta.term, meta.index, payload
        case ShardCreated(shard, incarnation, directory, configuration):
            return SHARD_CREATED, shard, incarnation, 0, 0, _encode((directory, configuration.fields()))
        case ShardDestroyed(shard, incarnation):
            return SHARD_DESTROYED, shard, incarnation, 0, 0, b""
        case Quarantined(shard, incarnation, reason):
            return QUARANTINED, shard, incarnation, 0, 0, _encode(reason)
        case Relocated(shard, incarnation, origin, entries):
            first = entries[0]
            return RELOCATED, shard, incarnation, first.term, first.index, _encode((origin, entries))
        case ClockRecord(clocks):
            return CLOCK, 0, 0, 0, 0, _encode(clocks)
        case MarksRecord():
            return MARKS, 0, 0, 0, 0, _encode(record)
        case ClockPairs(pairs):
            return CLOCK_PAIRS, 0, 0, 0, 0, _encode(pairs)
        case Inventory():
            return INVENTORY, 0, 0, 0, 0, _encode(record)


def decode(
    kind: int, shard_number: int, incarnation_number: int, term: int, index: int, payload: bytes
) -> Record:
    """The inverse of `encode`.

    Raises: Corrupt, if this release cannot decode the record although its checksum was right."""
    shard, incarnation = ShardId(shard_number), Incarnation(incarnation_number)
    try:
        match kind:
            case 1:
                return Entries(shard, incarnation, decode_entries(payload))
            case 2:
                return HardStateRecord(shard, incarnation, Term(term), _decode_vote(payload), LogIndex(index))
            case 3:
                return Truncate(shard, incarnation, LogIndex(index))
            case 4:
                directory, configuration, origin = _decode_installed(payload)
                meta = SnapshotMeta(LogIndex(index), Term(term), configuration)
                return SnapshotInstalled(shard, incarnation, directory, meta, origin)
            case 5:
                return ShardCreated(shard, incarnation, *_decode_created(payload))
            case 6:
                return ShardDestroyed(shard, incarnation)
            case 7:
                return Quarantined(shard, incarnation, _decode_reason(payload))
            case 8:
                return Relocated(shard, incarnation, *_decode_relocated(payload))
            case 9:
                return ClockRecord(_decode_clocks(payload))
            case 10:
                return _decode_inventory(payload)
            case 11:
                return _decode_marks(payload)
            case 12:
                return ClockPairs(_decode_pairs(payload))
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Corrupt(f"record of type {KIND_NAMES[kind]} makes no sense: {error}") from error
    raise Corrupt(f"record of unknown type {kind}: was it written by a newer version?")
