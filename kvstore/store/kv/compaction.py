"""Forgets old versions, a little with each entry.

A replaced version lives in the change record of the entry that replaced it, so forgetting is removing the
oldest change records, with the few marks and large versions that each one names. Nothing is searched for.
What is removed, and when, follows from the entry, the limits and the records in the tablet: all replicas
forget the same at the same index.

A change record goes when the state it left behind has been replaced for longer than `history_ms`, or lies
more than `history_revisions` back. `compacted` is then the first revision of the oldest record kept:
reads at it and above see everything, and the change log is complete from it on, deletions included. The
newest record is never removed, so there is always something to read at.

A backup may take longer than the history reaches, so it pins its revision. A pin ends by the shard clock
unless it is renewed: a backup that died holds nothing for long.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec

from kvstore.store.format import keys, records
from kvstore.store.format.records import ChangeHead, Logged
from kvstore.store.write_batch import WriteBatch

CHANGES_PER_ENTRY: Final = 64
"""Changes forgotten per entry, besides twice as many as it made: enough to catch up under any load."""
_RECORDS_AHEAD: Final = 32
_RECORDS_KEPT: Final = 1024
"""How many records are remembered as they are written, so that they need not be read again: with 100
changes each, all that a shard keeps by default."""
PINS_MAX: Final = 16

Pins = dict[int, int]
"""For each pinned revision, the shard clock at which the pin ends."""
_decode_pins = msgspec.msgpack.Decoder(Pins).decode


class _Record(msgspec.Struct, gc=False):
    key: bytes
    first_revision: int
    head: ChangeHead


class Compaction:
    def __init__(self) -> None:
        self._oldest: deque[_Record] = deque()
        """The oldest records, without a gap."""
        self._pins: Pins | None = None
        """None: not read yet."""

    def reset(self) -> None:
        """Forget what is at hand."""
        self._oldest.clear()
        self._pins = None

    def step(self, batch: WriteBatch, logged: Logged | None) -> None:
        """Forget what the limits no longer keep. `logged` is what the entry at hand has written to the
        change log."""
        if self._pins is None or keys.PINS in batch.writes:
            self._pins = _pins_in_force(batch)
        budget = CHANGES_PER_ENTRY
        if logged is not None:
            key, first_revision, clock_ms, last_revision, count, others = logged
            budget += 2 * count
            known = self._oldest
            # Only if all records up to this one are at hand.
            if known and known[-1].head.last_revision + 1 == first_revision and len(known) < _RECORDS_KEPT:
                known.append(_Record(key, first_revision, ChangeHead(clock_ms, last_revision, count, others)))
        while budget > 0:
            if len(self._oldest) < 2 and not self._read_ahead(batch):
                return
            oldest, following = self._oldest[0], self._oldest[1]
            is_far_back = following.first_revision + batch.limits.history_revisions <= batch.revision
            is_long_ago = following.head.clock_ms + batch.limits.history_ms < batch.clock_ms
            if not (is_far_back or is_long_ago):
                return
            for revision, until_ms in self._pins.items():
                if revision < following.first_revision and batch.clock_ms < until_ms:
                    return
            for other in oldest.head.others:
                batch.writes[other] = None
            batch.writes[oldest.key] = None
            # What is older than a restore lies below `compacted` already.
            batch.compacted = max(batch.compacted, following.first_revision)
            budget -= oldest.head.change_count
            self._oldest.popleft()

    def _read_ahead(self, batch: WriteBatch) -> bool:
        """Have the two oldest records at hand; False if there are not two."""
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


def _pins_in_force(batch: WriteBatch) -> Pins:
    record = batch.get(keys.PINS)
    pins = {} if record is None else _decode_pins(record)
    return {revision: until_ms for revision, until_ms in pins.items() if batch.clock_ms < until_ms}


def pin(batch: WriteBatch, revision: int, length_ms: int) -> None:
    """Keeps `revision` readable for at least `length_ms`."""
    pins = _pins_in_force(batch)
    pins[revision] = max(pins.get(revision, 0), batch.clock_ms + length_ms)
    if len(pins) > PINS_MAX:
        # A pin also keeps all later revisions, so the two highest pins can be merged into the lower.
        lower, highest = sorted(pins)[-2:]
        pins[lower] = max(pins[lower], pins.pop(highest))
    batch.writes[keys.PINS] = msgspec.msgpack.encode(dict(sorted(pins.items())))
