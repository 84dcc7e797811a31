"""Deletes old versions, a few with each entry.

A replaced version is stored in the change record of the entry that replaced it. So compaction deletes the
oldest change records, with the version markers and large versions that they name, and needs no search. It
depends only on replicated state: all replicas delete the same records at the same index.

A change record is deleted when the next one is older than `history_ms` or more than `history_revisions` back.
`compacted` becomes the first revision of the oldest remaining record. The newest record is never deleted.
In the shard of etcd's key space, a record must also be below the floor that etcd's clients have set, or be
beyond the limits of that key space.

A backup may take longer than the history lasts, so it pins its revision. A pin expires unless it is renewed,
so an abandoned backup does not block compaction for long.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from kvstore.store.format import keys, records
from kvstore.store.format.bounds import StoreLimits
from kvstore.store.format.records import ChangeHead, KeySpace, Logged, key_space_of
from kvstore.store.write_batch import WriteBatch

CHANGES_PER_ENTRY: Final = 64
"""An entry compacts this many changes plus twice the number that it made, so compaction keeps up with any
load."""
_RECORDS_AHEAD: Final = 32
_RECORDS_KEPT: Final = 1024
"""The most change records that are cached as they are written, so that compaction need not read them again.
With 100 changes per record, that covers the default `history_revisions`."""
PINS_MAX: Final = 16

Pins = dict[int, int]
"""Maps each pinned revision to the time, in the shard's replicated clock, at which the pin expires."""
_decode_pins = msgspec.msgpack.Decoder(Pins).decode


class _Record(msgspec.Struct, gc=False):
    key: bytes
    first_revision: int
    head: ChangeHead


class Compaction:
    def __init__(self) -> None:
        self._oldest: deque[_Record] = deque()
        """The oldest change records, without gaps."""
        self._pins: Pins | None = None
        """None until the pins and `_etcd` are read from the tablet."""
        self._etcd: KeySpace | None = None

    def reset(self) -> None:
        self._oldest.clear()
        self._pins = None

    def step(self, batch: WriteBatch, logged: Logged | None) -> None:
        """Deletes history beyond the limits. `logged` is the change record of the current entry."""
        if self._pins is None or keys.PINS in batch.writes or keys.ETCD in batch.writes:
            self._pins = pins_in_force(batch)
            self._etcd = key_space_of(batch.get(keys.ETCD))
        budget = CHANGES_PER_ENTRY
        if logged is not None:
            key, first_revision, clock_ms, last_revision, count, others = logged
            budget += 2 * count
            known = self._oldest
            # Cache the new record only if that leaves no gap.
            if known and known[-1].head.last_revision + 1 == first_revision and len(known) < _RECORDS_KEPT:
                known.append(_Record(key, first_revision, ChangeHead(clock_ms, last_revision, count, others)))
        while budget > 0:
            if len(self._oldest) < 2 and not self._read_ahead(batch):
                return
            oldest, following = self._oldest[0], self._oldest[1]
            if not _is_beyond(batch, following, batch.limits):
                return
            etcd = self._etcd
            if etcd and following.first_revision > etcd.floor and not _is_beyond(batch, following, etcd):
                return
            for revision, until_ms in self._pins.items():
                if revision < following.first_revision and batch.clock_ms < until_ms:
                    return
            for other in oldest.head.others:
                batch.writes[other] = None
            batch.writes[oldest.key] = None
            # After a restore, `compacted` may already be above the remaining records.
            batch.compacted = max(batch.compacted, following.first_revision)
            budget -= oldest.head.change_count
            self._oldest.popleft()

    def _read_ahead(self, batch: WriteBatch) -> bool:
        """Loads more of the oldest records. Returns False if fewer than two exist."""
        start = keys.CHANGE
        if self._oldest:
            last = self._oldest[-1]
            if last.head.last_revision == batch.revision:
                return False
            start = last.key + b"\x00"
        for key, record in batch.scan(start, keys.CHANGE_END):
            first_revision = int.from_bytes(key[1:], "big")
            self._oldest.append(_Record(key, first_revision, records.unpack_change_head(record)))
            if len(self._oldest) >= _RECORDS_AHEAD:
                break
        return len(self._oldest) >= 2


def _is_beyond(batch: WriteBatch, record: _Record, limits: StoreLimits | KeySpace) -> bool:
    is_far_back = record.first_revision + limits.history_revisions <= batch.revision
    return is_far_back or record.head.clock_ms + limits.history_ms < batch.clock_ms


def pins_in_force(batch: WriteBatch) -> Pins:
    record = batch.get(keys.PINS)
    pins = {} if record is None else _decode_pins(record)
    return {revision: until_ms for revision, until_ms in pins.items() if batch.clock_ms < until_ms}


def pin(batch: WriteBatch, revision: int, length_ms: int) -> None:
    """Keeps `revision` readable for at least `length_ms`."""
    pins = pins_in_force(batch)
    pins[revision] = max(pins.get(revision, 0), batch.clock_ms + length_ms)
    if len(pins) > PINS_MAX:
        # A pin also keeps all later revisions, so the two highest pins can be merged into the lower.
        lower, highest = sorted(pins)[-2:]
        pins[lower] = max(pins[lower], pins.pop(highest))
    batch.writes[keys.PINS] = msgspec.msgpack.encode(dict(sorted(pins.items())))
