"""The records of a standby. `apply.py` explains how they change."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from typing import Final

import msgspec

from kvstore.core.backup.changes import are_all_shards
from kvstore.core.backup.mirror import position_of
from kvstore.store.standby.ops import CutFacts

HOME_KEY: Final = b"_standby"
"""The shard of this key has the `Ledger`. No such key is stored."""

OFF: Final = 0
FOLLOWING: Final = 1
PROMOTED: Final = 2

WHOLE: Final = 0
NEEDS_COPY: Final = 1
NEEDS_CLAIM: Final = 2
"""The shard may have lost staged rows, so only a full copy of a later epoch makes it whole."""


class Standby(msgspec.Struct, frozen=True, array_like=True):
    """The record `keys.STANDBY`, which every shard has."""

    id: bytes = b""
    phase: int = OFF
    source: str = ""
    """The name of the mirrored cluster."""
    need: int = NEEDS_CLAIM
    is_torn: bool = True
    """The keys are those of no cut, so they may not be read."""
    cut_ms: int = 0
    """The Unix time of the newest cut that the shard has applied whole; 0 before the first."""
    mark: bytes = b""
    """The highest mark of a `Drain`."""
    staged_from: bytes = b""
    sweep_from: bytes | None = None
    """The record keys at which the scans of staged rows, and of keys or leases, go on. Deleted records would
    slow a scan that began earlier."""
    fed: bytes = b""
    """The mark up to which the shard has every batch of an epoch. Empty below feature level 4."""
    fed_cut: bytes = b""
    """The mark of the last such batch that ends a cut."""

    def has_batch(self, mark: bytes) -> bool:
        reached = max(self.fed, self.mark)
        return reached[:8] == mark[:8] and reached >= mark

    def packed(self) -> bytes:
        """Below feature level 4, the bytes must equal those of a replica of release 0.4."""
        return pack(self if self.fed else msgspec.structs.astuple(self)[:-2])


class StoredCut(msgspec.Struct, frozen=True, array_like=True):
    mark: bytes
    facts: CutFacts
    position: bytes
    """Where the mirror resumes."""
    records: dict[bytes, bytes] | None
    """The source's meta records, if they have changed since the previous cut."""

    def clocks(self) -> list[tuple[int, int]]:
        """The source's shards with their clocks. A position that cannot be read must not stop a promotion."""
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            found = [(each.shard, each.clock_ms) for each in position_of(self.position).shards]
            if are_all_shards(found) and all(0 <= each <= self.facts.clock_ms for _, each in found):
                return found
        return [(0, self.facts.clock_ms)]


class Ledger(msgspec.Struct, frozen=True, array_like=True):
    """The record `keys.LEDGER`, which decides for the whole cluster."""

    id: bytes
    source_id: str
    source: str
    mirror: str = ""
    """Names the process that holds `epoch`."""
    epoch: int = 0
    seen_ms: int = 0
    """The shard clock at that process's latest step."""
    cut: StoredCut | None = None
    """The last whole cut."""
    is_promoted: bool = False


pack = msgspec.msgpack.Encoder().encode
_decode_standby = msgspec.msgpack.Decoder(Standby).decode
_decode_ledger = msgspec.msgpack.Decoder(Ledger).decode


def standby_of(record: bytes | None) -> Standby:
    return Standby() if record is None else _decode_standby(record)


def ledger_of(record: bytes | None) -> Ledger | None:
    return None if record is None else _decode_ledger(record)


def generation_of(standby_id: bytes, lease_id: bytes) -> int:
    """The generation of a mirrored lease. Every shard can compute it, and no grant ever reaches it."""
    return 1 << 62 | int.from_bytes(hashlib.sha256(standby_id + lease_id).digest()[:8], "big") >> 3
