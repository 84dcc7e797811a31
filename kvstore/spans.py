"""Ranges of keys, and sets of them. Nodes and clients must agree on what a transaction's range covers."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest

from kvstore.errors import InvalidArgument
from kvstore.reserved import RESERVED, prefix_end

type Span = tuple[bytes, bytes | None]
"""The keys with start <= key < end in byte order. An end of None means no upper bound."""


class Spans:
    """The keys that lie in any of some spans."""

    __slots__ = ("_bounds",)

    def __init__(self, spans: Iterable[Span] = ()) -> None:
        self._bounds: list[bytes] = []
        """Starts and ends in turn. The last end is missing if there is no upper bound."""
        for start, end in spans:
            self.add(start, end)

    def add(self, start: bytes, end: bytes | None) -> None:
        bounds = self._bounds
        if end is None or start < end:
            low, high = bisect_left(bounds, start), len(bounds) if end is None else bisect_right(bounds, end)
            # An odd place lies inside a span, which then has the bound already.
            bounds[low:high] = ([] if low % 2 else [start]) + ([] if end is None or high % 2 else [end])

    def __bool__(self) -> bool:
        return bool(self._bounds)

    def __iter__(self) -> Iterator[Span]:
        return zip_longest(self._bounds[::2], self._bounds[1::2])

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def overlaps(self, start: bytes, end: bytes | None) -> bool:
        at = bisect_right(self._bounds, start)
        if end is not None and end <= start:
            return False
        return at % 2 == 1 or (at < len(self._bounds) and (end is None or self._bounds[at] < end))

    def among(self, keys: Iterable[bytes]) -> list[bytes]:
        return [key for key in keys if key in self] if self._bounds else []


def first_within(keys: Sequence[bytes], spans: Iterable[Span]) -> bytes | None:
    """Return one of the sorted keys that lies in one of the spans, if there is any."""
    for start, end in spans:
        if (at := bisect_left(keys, start)) < len(keys) and (end is None or keys[at] < end):
            return keys[at]
    return None


def span_of(prefix: bytes = b"", start: bytes = b"", end: bytes = b"") -> Span:
    """The keys that have the prefix and lie between the bounds. An empty `end` means no bound. If there are
    no such keys, the span ends where it starts."""
    low, high = max(prefix, start), min(filter(None, (prefix_end(prefix), end)), default=None)
    return low, None if high is None else max(low, high)


def checked_span_of(prefix: bytes = b"", start: bytes = b"", end: bytes = b"") -> Span:
    """Like `span_of`, for a transaction. Bounds that contradict each other would count 0, and so pass every
    limit. Raises InvalidArgument for them."""
    low, high = span_of(prefix, start, end)
    if any(bound and bound < low for bound in (end, prefix_end(prefix))):
        raise InvalidArgument(
            f"no key can have the prefix {prefix!r:.80} and lie from {start!r:.80} up to {end!r:.80}: start "
            "and end are whole keys, and start is the lower one, also in reverse"
        )
    return low, high


def bounds_after(after: bytes, start: bytes, end: bytes, is_descending: bool) -> tuple[bytes, bytes]:
    """Return the bounds of what a scan of [start, end) reaches behind `after`. Empty means not given."""
    if not after:
        return start, end
    return (start, min(end or after, after)) if is_descending else (max(start, after + b"\0"), end)


def name_of_range(prefix: bytes, start: bytes) -> bytes:
    """The key that stands for a transaction's range in lines, in errors and among the hot keys."""
    return prefix or start or b"\x00"


def without(start: bytes, end: bytes | None, prefixes: Iterable[bytes]) -> list[Span]:
    """The parts of the span whose keys have none of the prefixes."""
    spans: list[Span] = []
    for prefix in sorted(prefixes):
        until = prefix if end is None else min(prefix, end)
        if start < until:
            spans.append((start, until))
        start = max(start, prefix_end(prefix) or start)
    if end is None or start < end:
        spans.append((start, end))
    return spans


def unreserved(start: bytes, end: bytes | None) -> list[Span]:
    """What a transaction's range covers. The store changes some of its own keys without regard to locks, so
    all reserved prefixes are left out. Raises InvalidArgument if nothing else was asked for."""
    spans = without(start, end, RESERVED)
    if not spans and start != end:
        raise InvalidArgument(f"a transaction has no ranges among the store's own keys, like {start!r:.80}")
    return spans
