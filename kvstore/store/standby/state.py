"""The records of a standby. `apply.py` explains how they change."""

import hashlib
from contextlib import suppress
from typing import Final

import msgspec

from kvstore.backup_format.changes import are_all_shards
from kvstore.backup_format.mirror import position_of
from kvstore.store.standby.ops import CutFacts

HOME_KEY: Final = b"_standby"
"""The ledger is stored in the shard that this key hashes to. The key itself is never written."""

OFF: Final = 0
FOLLOWING: Final = 1
PROMOTED: Final = 2

WHOLE: Final = 0
NEEDS_COPY: Final = 1
NEEDS_CLAIM: Final = 2
"""The values of `Standby.need`. A shard that may lack data first needs a mirror to claim a new epoch, and
then a full copy in that epoch. After that it is whole."""


class Standby(msgspec.Struct, frozen=True, array_like=True):
    """One shard's state as part of a standby. It is stored in the record `keys.STANDBY`."""

    id: bytes = b""
    phase: int = OFF
    source: str = ""
    """The name of the mirrored cluster."""
    need: int = NEEDS_CLAIM
    is_torn: bool = True
    """Whether the shard has applied no cut yet, or only a part of one. It refuses reads of keys meanwhile."""
    cut_ms: int = 0
    """The Unix time of the newest cut that the shard has applied whole; 0 before the first."""
    mark: bytes = b""
    """Identifies, by epoch and batch number, the latest batch up to which a `Drain` op has begun to apply or
    drop staged rows."""
    staged_from: bytes = b""
    sweep_from: bytes | None = None
    """The record keys at which the next op continues: `staged_from` in the staged rows, and `sweep_from` in
    the keys or leases. Scanning from the start again would be slow, because of the deleted records there."""
    fed: bytes = b""
    """The mark of the latest batch that the shard has received without missing an earlier batch of the same
    epoch. It is empty below feature level 4."""
    fed_cut: bytes = b""
    """The mark of the last staged batch that ends a cut."""

    def has_batch(self, mark: bytes) -> bool:
        reached = max(self.fed, self.mark)
        return reached[:8] == mark[:8] and reached >= mark

    def packed(self) -> bytes:
        """Encodes the state. `fed` and `fed_cut` are left out while unused, so that below feature level 4 the
        bytes equal those on a replica of release 0.4."""
        return pack(self if self.fed else msgspec.structs.astuple(self)[:-2])


class StoredCut(msgspec.Struct, frozen=True, array_like=True):
    mark: bytes
    facts: CutFacts
    position: bytes
    """The encoded position in the change stream from which a mirror resumes."""
    records: dict[bytes, bytes] | None
    """The source's meta records, if they have changed since the previous cut."""

    def clocks(self) -> list[tuple[int, int]]:
        """Returns the source's shards with their clocks at the cut. If the position is invalid, the highest
        clock is used for all keys, so that a promotion is still possible."""
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            found = [(each.shard, each.clock_ms) for each in position_of(self.position).shards]
            if are_all_shards(found) and all(0 <= each <= self.facts.clock_ms for _, each in found):
                return found
        return [(0, self.facts.clock_ms)]


class StandbyLedger(msgspec.Struct, frozen=True, array_like=True):
    """The progress of the whole standby: which mirror feeds it, and its last committed cut. One shard stores
    it, in the record `keys.LEDGER`."""

    id: bytes
    source_id: str
    source: str
    mirror: str = ""
    """The name of the mirror process that has claimed the current `epoch`."""
    epoch: int = 0
    seen_ms: int = 0
    """The shard clock at the mirror's latest step."""
    cut: StoredCut | None = None
    """The last whole cut."""
    is_promoted: bool = False


MIRRORED_GENERATION: Final = 1 << 62
"""The lowest generation of a mirrored lease."""

pack = msgspec.msgpack.Encoder().encode
_decode_standby = msgspec.msgpack.Decoder(Standby).decode
_decode_ledger = msgspec.msgpack.Decoder(StandbyLedger).decode


def standby_of(record: bytes | None) -> Standby:
    return Standby() if record is None else _decode_standby(record)


def ledger_of(record: bytes | None) -> StandbyLedger | None:
    return None if record is None else _decode_ledger(record)


def generation_of(standby_id: bytes, lease_id: bytes) -> int:
    """Returns the generation of a mirrored lease. It is a hash, so that every shard can compute it without
    asking the lease's home shard, and it is too high to collide with that of an ordinary lease."""
    return MIRRORED_GENERATION | int.from_bytes(hashlib.sha256(standby_id + lease_id).digest()[:8]) >> 3
