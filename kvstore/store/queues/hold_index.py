"""Orders the holds of each queue by the time at which they really end.

A queue's `d/` keys order its holds by their stored deadlines. But an outage extends workers' holds and not
delays, so any number of holds that still last may come before one that has ended. This index lists the two
kinds apart: delays by their deadline, and workers' holds by their deadline minus the outages before it was
set. No outage changes either order.

It has one record for each `d/` key. The records are no versioned keys, so backups and mirrors leave them out.
A leader has the index built when its shard first has a hold (`IndexHolds`). Until it is whole, readers go by
the `d/` keys.
"""

import heapq
import struct
from collections.abc import Iterator
from itertools import islice
from typing import Final

from kvstore.store import outages
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.ops import INT64_MAX
from kvstore.store.queues.layout import DUES, Hold
from kvstore.store.write_batch import WriteBatch

WHOLE: Final = keys.HEAD + DUES + b"\xff"
"""`keys.HOLD_INDEX_CURSOR` is the first `d/` key that may lack its record. This value is behind them all."""

_DELAYS: Final = 0
_WORKERS: Final = 1
_SUFFIX: Final = struct.Struct(">BQQ")
"""What follows the queue's hash tag in a record's key: the kind, the time plus 2**63, and the item's id."""


class HoldIndex:
    """Reads the records of the queue with this hash tag. `floor_ms` is that of its `Summary`."""

    def __init__(self, tablet: Engine | WriteBatch, tag: bytes, floor_ms: int) -> None:
        self._tablet = tablet
        self._tag = tag
        self._floor_ms = floor_ms
        self._extensions_ms = {_DELAYS: 0, _WORKERS: outages.total_ms(tablet)}

    def ended(self, clock_ms: int, count: int) -> list[tuple[int, int]]:
        """Returns the stored deadline and the item's id of the first `count` holds that have ended."""
        kinds = (map(_deadline, self._scan(kind, self._floor_ms, clock_ms)) for kind in self._extensions_ms)
        return list(islice(heapq.merge(*kinds), count))

    def running(self, clock_ms: int, count: int) -> list[tuple[int, int]]:
        """Like `ended`, for the workers' holds that still last."""
        return list(map(_deadline, islice(self._scan(_WORKERS, clock_ms + 1, INT64_MAX), count)))

    def first_end_ms(self) -> int:
        ends_ms = (
            _SUFFIX.unpack(key[-_SUFFIX.size :])[1] - 2**63 + extension_ms
            for kind, extension_ms in self._extensions_ms.items()
            for key, _ in islice(self._scan(kind, self._floor_ms, INT64_MAX), 1)
        )
        return min(ends_ms, default=INT64_MAX)

    def _scan(self, kind: int, first_ms: int, last_ms: int) -> Iterator[tuple[bytes, bytes]]:
        """Yields the records of the holds that end within these times."""
        tag, extension_ms = self._tag, self._extensions_ms[kind]
        start = _key(tag, kind, first_ms - extension_ms, 0)
        return self._tablet.scan(start, _key(tag, kind, last_ms - extension_ms, 2**64 - 1))


def is_whole(tablet: Engine | WriteBatch) -> bool:
    return tablet.get(keys.HOLD_INDEX_CURSOR) == WHOLE


def is_needed(engine: Engine) -> bool:
    return not is_whole(engine) and any(engine.scan(keys.HEAD + DUES, WHOLE))


def reset(batch: WriteBatch) -> None:
    """Has the index built anew. Call it in a shard without holds, before it gets those of another cluster."""
    batch.wants_hold_index = True
    if batch.get(keys.HOLD_INDEX_CURSOR) is not None:
        batch.writes[keys.HOLD_INDEX_CURSOR] = None


def record_key(tag: bytes, due_ms: int, item_id: int, hold: Hold | None) -> bytes:
    """Returns the key of the record for a `d/` key. The record's value is `due_ms`."""
    if hold is not None and hold.secret and hold.due_ms == due_ms:
        return _key(tag, _WORKERS, due_ms - hold.outages_ms, item_id)
    return _key(tag, _DELAYS, due_ms, item_id)


def _key(tag: bytes, kind: int, time_ms: int, item_id: int) -> bytes:
    return keys.HOLD_INDEX + tag + _SUFFIX.pack(kind, min(time_ms, INT64_MAX) + 2**63, item_id)


def _deadline(record: tuple[bytes, bytes]) -> tuple[int, int]:
    key, due = record
    return int.from_bytes(due, "big"), int.from_bytes(key[-8:], "big")
