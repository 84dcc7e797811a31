"""Keeps a few ranges of etcd's keys in memory, for requests that sort a whole range to get its first rows.

Each turn at Go's Mutex sorts the keys of all waiters three times, and every replica runs one of those sorts.
Reading a key takes thirty times as long as sorting it.

The cache is written through: it sees every batch that the tablet gets, and so always equals the tablet. No
result may depend on whether a range is cached, because each replica caches other ranges.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from operator import itemgetter
from typing import Final

from msgspec.structs import replace

from kvstore.store.engine.interface import Engine
from kvstore.store.etcd import selection
from kvstore.store.etcd.space import PREFIX, row_of, stored_range
from kvstore.store.etcd.tree import BY_KEY, Range
from kvstore.store.format import keys
from kvstore.store.format.records import HAS_ATTRIBUTES, NO_VALUES
from kvstore.store.key_index import tree as key_index
from kvstore.store.ops import INT64_MAX, Packed

RANGES_MAX: Final = 8
ROWS_MAX: Final = 3000
BYTES_MAX: Final = 1 << 20
"""A range with more keys, or more bytes of keys and records, is not cached."""
MISSES_PER_FILL: Final = 17
"""Only one miss in this many reads its range into the cache. That bounds the waste on ranges that do not fit,
or are not asked for again. It is a prime, so that ranges that take turns all get their chance."""
CHECKS_PER_ROW: Final = 32
SEEK_ROWS: Final = 8
"""Reading a key takes as long as checking 32 written records against a range, and a seek as long as reading 8
keys. A range is dropped once keeping it up to date since its last use has cost as much as reading it."""

_NAME_AT: Final = len(keys.HEAD + PREFIX)
_name_of: Final = itemgetter(0)

type Heads = Iterable[tuple[bytes, bytes | None]]
"""Record keys with their records. None stands for a deleted key."""


def is_worth_caching(request: Range) -> bool:
    """Whether the request must sort all the newest keys of a range, and returns only some."""
    return (
        request.sort_target != BY_KEY
        and request.limit > 0
        and request.revision <= 0
        and bool(request.range_end)
        and selection.rows_needed(request) == INT64_MAX
    )


class CachedRange:
    """The keys whose heads have the record keys from `start` up to `end`."""

    def __init__(self, start: bytes, end: bytes) -> None:
        self.start, self.end = start, end
        self.rows: list[Packed] = []
        """Each is a `KeyValue`, in the order of the keys. A row is replaced, but never changed."""
        self.upkeep_rows = 0.0
        """What writes have cost since the range was last used. The unit is the time to read one key."""
        self._sizes: dict[bytes, int] = {}
        self._byte_count = 0

    @property
    def is_worth_keeping(self) -> bool:
        return self.upkeep_rows <= SEEK_ROWS + len(self.rows)

    def response(self, request: Range, revision: int) -> Packed:
        """Returns a `RangeResponse`. Its rows are copies, because `selection.py` drops values in place."""
        chosen = selection.candidates(replace(request, keys_only=False), self.rows)
        return [revision, selection.candidates(request, [list(row) for row in chosen]), len(self.rows), None]

    def after(self, heads: Heads) -> CachedRange | None:
        """Returns a copy that has these writes too, or None if that cannot be cached."""
        copy = CachedRange(self.start, self.end)
        copy.rows, copy._sizes, copy._byte_count = list(self.rows), dict(self._sizes), self._byte_count
        return copy if copy.write(self.own(heads)) else None

    def own(self, heads: Heads) -> list[tuple[bytes, bytes | None]]:
        """Returns the writes that lie in the range."""
        start, end = self.start, self.end
        return [each for each in heads if start <= each[0] < end]

    def write(self, heads: Heads) -> bool:
        """Takes writes that lie in the range. Returns False if the range outgrows a limit, or gets a value
        that is stored apart. It is then incomplete, and must be dropped."""
        rows, sizes = self.rows, self._sizes
        for key, head in heads:
            at = bisect_left(rows, key[_NAME_AT:], key=_name_of)
            if key in sizes:
                self._byte_count -= sizes.pop(key)
                del rows[at]
            if head is not None:
                sizes[key] = len(key) + len(head)
                self._byte_count += sizes[key]
                if head[0] > HAS_ATTRIBUTES or len(sizes) > ROWS_MAX or self._byte_count > BYTES_MAX:
                    return False
                rows.insert(at, row_of(key[len(keys.HEAD) :], head, NO_VALUES))
        return True


class RangeCache:
    """The cached ranges of one tablet."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.ranges: dict[tuple[bytes, bytes], CachedRange] = {}
        """By their bounds."""
        self._miss_count = 0

    def find(self, request: Range) -> CachedRange | None:
        """Returns the request's range as the tablet has it, or None if the caller must read it."""
        bounds, ranges = stored_range(request.key, request.range_end), self.ranges
        if (found := ranges.get(bounds)) is not None:
            found.upkeep_rows = 0.0
            return found
        self._miss_count += 1
        if self._miss_count % MISSES_PER_FILL == 0 and (found := self._read(*bounds)) is not None:
            ranges[bounds] = found
            if len(ranges) > RANGES_MAX:
                del ranges[min(ranges, key=lambda each: len(ranges[each].rows))]
        return found

    def settle(self, written: Mapping[bytes, bytes | None]) -> None:
        """Call this with each batch that the tablet has got."""
        for bounds, cached in list(self.ranges.items()):
            cached.upkeep_rows += len(written) / CHECKS_PER_ROW
            heads = cached.own(written.items()) if cached.is_worth_keeping else []
            cached.upkeep_rows += len(heads)
            if not (cached.is_worth_keeping and cached.write(heads)):
                del self.ranges[bounds]

    def _read(self, start: bytes, end: bytes) -> CachedRange | None:
        if (key_index.count(self._engine.get, start, end) or 0) > ROWS_MAX:
            return None
        cached = CachedRange(keys.HEAD + start, keys.HEAD + end)
        return cached if cached.write(self._engine.scan(cached.start, cached.end)) else None
