"""Lets scans jump over long runs of deleted records.

RocksDB keeps a tombstone for each deleted record until it compacts its files, and a scan steps over every
one. So the first key of a busy queue would cost as much as all keys that were deleted before it. A *gap* is a
range in which a scan has found many tombstones and no record. Later scans leave it out.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from kvstore.store.engine.interface import TooManyDeleted

type Pair = tuple[bytes, bytes]
type Scan = Callable[[bytes, bytes, bool, int | None], Iterator[Pair]]
"""The engine's raw scan, which takes the arguments of `Engine.scan` and steps over tombstones one by one."""

TOMBSTONES_MIN: Final = 128
"""Stepping over fewer tombstones than this is cheaper than the seeks that jump over a gap."""
GAPS_MAX: Final = 64
SPLITS_MAX: Final = 3
"""A write into a gap splits the gap in two. A gap that has been split this many times since it was last
scanned is forgotten at the next write. Otherwise a range that is being filled again would break into many
small gaps, and evict all the others."""


class Gaps:
    """The gaps of one tablet. They contain no record, provided that `on_write` sees every write."""

    def __init__(self) -> None:
        self.bounds: list[bytes] = []
        """The gaps as one sorted list: start, end, start, end and so on. So a key lies in a gap exactly if
        `bisect_right` returns an odd index for it."""
        self._splits: dict[bytes, int] = {}
        """Maps the start of each gap to how often the gap has been split. The least recently used gap comes
        first."""

    def on_write(self, writes: Mapping[bytes, bytes | None]) -> None:
        bounds = self.bounds
        for key in writes:
            if (at := bisect_right(bounds, key)) & 1 and writes[key] is not None:
                start, end = bounds[at - 1 : at + 1]
                if (splits := self._forget(start)) < SPLITS_MAX:
                    self._add(start, key, splits + 1)
                    self._add(key + b"\x00", end, splits + 1)

    def ascending(self, scan: Scan, start: bytes, end: bytes, skipped_max: int | None) -> Iterator[Pair]:
        while start < end:
            pair, stop = None, self._next_gap(start, end)
            try:
                for pair in scan(start, stop, False, min(TOMBSTONES_MIN, skipped_max or TOMBSTONES_MIN)):
                    yield pair
                if stop == end:
                    return
            except TooManyDeleted:
                pass
            pair = self._first(scan, pair[0] + b"\x00" if pair else start, end, skipped_max)
            if pair is None:
                return
            yield pair
            start = pair[0] + b"\x00"

    def descending(self, scan: Scan, start: bytes, end: bytes, skipped_max: int | None) -> Iterator[Pair]:
        while start < end:
            pair = None
            try:
                if not bisect_left(self.bounds, end) & 1:
                    for pair in scan(start, end, True, min(TOMBSTONES_MIN, skipped_max or TOMBSTONES_MIN)):
                        yield pair
                    return
            except TooManyDeleted:
                pass
            pair = self._last(scan, start, pair[0] if pair else end, skipped_max)
            if pair is None:
                return
            yield pair
            end = pair[0]

    def _first(self, scan: Scan, start: bytes, end: bytes, skipped_max: int | None) -> Pair | None:
        """Returns the first record of a range, and remembers the gap before it."""
        found, low = None, start
        while found is None and low < end:
            if (at := bisect_right(self.bounds, low)) & 1:
                low = self.bounds[at]
            high = self._next_gap(low, end)
            found, low = next(scan(low, high, False, skipped_max), None), high
        self._add(start, found[0] if found else end)
        return found

    def _last(self, scan: Scan, start: bytes, end: bytes, skipped_max: int | None) -> Pair | None:
        """Returns the last record of a range, and remembers the gap behind it."""
        found, high = None, end
        while found is None and start < high:
            if (at := bisect_left(self.bounds, high)) & 1:
                at -= 1
                high = self.bounds[at]
            low = max(start, self.bounds[at - 1]) if at else start
            # Check with a forward scan that the piece has a record. Reverse scans of RocksDB's Python binding
            # have no lower bound, and would go on through the tombstones below an empty piece.
            if any(self.ascending(scan, low, high, skipped_max)):
                found = next(scan(low, high, True, skipped_max))
            high = low
        self._add(found[0] + b"\x00" if found else start, end)
        return found

    def _next_gap(self, start: bytes, end: bytes) -> bytes:
        """Returns the first key of the range that lies in a gap, or else `end`."""
        at = bisect_right(self.bounds, start)
        if at == len(self.bounds):
            return end
        return start if at & 1 else min(self.bounds[at], end)

    def _add(self, start: bytes, end: bytes, splits: int = 0) -> None:
        """Adds a gap, and merges it with those that it touches."""
        if start >= end:
            return
        bounds = self.bounds
        first, last = bisect_left(bounds, start), bisect_right(bounds, end)
        touched = slice(first - first % 2, last + last % 2)
        for each in bounds[touched][::2]:
            del self._splits[each]
        ends = start, end, *bounds[touched]
        bounds[touched] = min(ends), max(ends)
        self._splits[min(ends)] = splits
        if len(self._splits) > GAPS_MAX:
            self._forget(next(iter(self._splits)))

    def _forget(self, start: bytes) -> int:
        """Removes a gap, and returns how often it has been split."""
        at = bisect_left(self.bounds, start)
        del self.bounds[at : at + 2]
        return self._splits.pop(start)
