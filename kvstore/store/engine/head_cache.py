"""Caches recently used head records, so that a hot key costs 0.1 us instead of 2 to 4 us in RocksDB.

A head is the record of a key's newest version. A tablet is the database of one replica.

Between write batches every cached record equals the engine's, because all writes to a tablet pass through its
one machine. A write batch updates the young generation directly, so call `clear` after a batch fails.
While a batch is paused between two slices, the cache is ahead of the engine, and readers bypass it.

Two generations approximate LRU. A record that a batch uses moves to the young generation. When the young
generations that share a budget are full, each cache drops its old generation and the young one becomes old.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final
from weakref import WeakSet

from kvstore.store.engine.interface import Engine

RECORD_BYTES_MAX: Final = 512
"""Longer records are dropped after each write batch."""
KEY_BYTES_PER_RECORD: Final = 128
"""Longer keys count as several records in the budget. The key of a Redis member may have 16 KiB."""
_COLD_SHARE: Final = 16
"""The cache counts as cold if more than 1/16 of the look-ups in a write batch were cache misses."""
_UNKNOWN: Final = object()


class HeadCacheBudget:
    """Bounds the total number of records, of about 250 bytes each, in the caches that share it."""

    def __init__(self, count_max: int) -> None:
        self._generation_max = count_max // 2
        self._young_count = 0
        self._sharers: WeakSet[HeadCache] = WeakSet()

    def join(self, heads: HeadCache) -> None:
        self._sharers.add(heads)

    def grow(self, count: int) -> None:
        """Accounts for `count` more records in the young generations. `count` may be negative."""
        self._young_count += count
        if self._young_count > self._generation_max:
            self.age()

    def age(self) -> None:
        """Drops the records that no write has used since the previous call."""
        for heads in self._sharers:
            heads.age()
        self._young_count = 0


class HeadCache:
    def __init__(self, engine: Engine, budget: HeadCacheBudget) -> None:
        self._engine = engine
        self._budget = budget
        self._old: dict[bytes, bytes | None] = {}
        self.young: dict[bytes, bytes | None] = {}
        """Records by record key. None means that the key is absent."""
        self._counted = self._charged = 0
        """The number of records in `young` that have been reported to the budget, and their weight there."""
        self._missed = 0
        self._large: list[bytes] = []
        self.is_ahead = False
        """Whether the cache holds writes that the engine does not have yet. That is true from the first pause
        of a write batch until the batch ends. Those writes must not be evicted from the cache."""
        self.is_cold = True
        """The last write batch had many cache misses, so the next batch should load its keys with `fetch`
        first. A bulk look-up costs a third less per key, but collecting the keys pays off only if many of
        them miss."""
        budget.join(self)

    def __contains__(self, record_key: bytes) -> bool:
        """Whether `get` needs no engine."""
        return not self.is_ahead and (record_key in self.young or record_key in self._old)

    def get(self, record_key: bytes) -> bytes | None:
        """Reads a record as of the last finished write batch. The read does not move the record to the young
        generation."""
        if self.is_ahead:
            return self._engine.get(record_key)
        if record_key in self.young:
            return self.young[record_key]
        return self._old[record_key] if record_key in self._old else self._engine.get(record_key)

    def get_all(self, record_keys: list[bytes]) -> list[bytes | None]:
        if self.is_ahead:
            return list(self._engine.get_many(record_keys))
        found: dict[bytes, bytes | None] = {}
        missing: list[bytes] = []
        for key in record_keys:
            for generation in (self.young, self._old):
                if key in generation:
                    found[key] = generation[key]
                    break
            else:
                missing.append(key)
        if missing:
            found.update(zip(missing, self._engine.get_many(missing), strict=True))
        return [found[key] for key in record_keys]

    def find(self, record_key: bytes) -> bytes | None:
        """Moves or loads a record into the young generation, after a write batch has missed it there."""
        record = self._old.pop(record_key, _UNKNOWN)
        if record is _UNKNOWN:
            self._missed += 1
            record = self._engine.get(record_key)
            if record is not None and len(record) > RECORD_BYTES_MAX:
                self._large.append(record_key)
        self.young[record_key] = record  # type: ignore[assignment]
        return record  # type: ignore[return-value]

    def fetch(self, record_keys: Iterable[bytes]) -> int:
        """Like `find` for many keys, with a single engine look-up for all misses. Returns the bytes of the
        large records that it has loaded."""
        young, old = self.young, self._old
        missing = []
        for key in record_keys:
            if key not in young:
                if key in old:
                    young[key] = old.pop(key)
                else:
                    missing.append(key)
        large_bytes = 0
        if missing:
            self._missed += len(missing)
            found = self._engine.get_many(missing) if len(missing) > 1 else [self._engine.get(missing[0])]
            for key, record in zip(missing, found, strict=True):
                young[key] = record
                if record is not None and len(record) > RECORD_BYTES_MAX:
                    self._large.append(key)
                    large_bytes += len(record)
        return large_bytes

    def pause(self, is_written: Callable[[bytes], bool]) -> None:
        """Call when a write batch pauses. Drops the large records that the batch has only read."""
        self.is_ahead = True
        for key in self._large:
            if not is_written(key):
                self.young.pop(key, None)
        self._large.clear()

    def settle(self, looked_up: int, large: list[bytes]) -> None:
        """Call after a write batch is written, to drop large records and update the budget. `looked_up`
        estimates how many heads the batch used. `large` names its new records above `RECORD_BYTES_MAX`."""
        self.is_cold = self._missed * _COLD_SHARE > looked_up
        self._missed = 0
        self.is_ahead = False
        added = len(self.young) - self._counted
        excess = self._excess_of_newest(added) if added > 0 else 0
        for key in (*large, *self._large):
            self.young.pop(key, None)
            self._old.pop(key, None)
        self._large.clear()
        weight = len(self.young) - self._counted + excess
        self._counted = len(self.young)
        if weight:
            self._charged += weight
            self._budget.grow(weight)

    def _excess_of_newest(self, count: int) -> int:
        """How many further records the keys of the `count` newest records count for."""
        return max(0, sum(map(len, islice(reversed(self.young), count))) // KEY_BYTES_PER_RECORD - count)

    def clear(self) -> None:
        self.is_ahead = False
        self._old = {}
        self.young = {}
        self._missed = 0
        self._large.clear()
        self._budget.grow(-self._charged)
        self._counted = self._charged = 0

    def age(self) -> None:
        if self.is_ahead:
            self._old = {}
        else:
            self._old, self.young = self.young, {}
        self._counted = self._charged = 0
