"""A range that a transaction reads. Plain scans and counts find its keys. A compare of their number then
shows, together with the reads of these keys, that the range has no others."""

from collections.abc import Sequence
from itertools import count
from typing import Self

from kvstore.client import api_calls, op
from kvstore.client.api_calls import PAGE_ITEMS, Range
from kvstore.client.compares import Compare
from kvstore.client.state_reader import Execute
from kvstore.client.transactions import attempt
from kvstore.client.transport.plan import Plan
from kvstore.spans import Span, Spans, unreserved

CHECK_EVERY_PAGES = 2
"""A scan asks this often whether its rows still fit a transaction, so that a huge one is refused quickly."""


class TxnRange:
    def __init__(self, name: bytes, span: Span, *, is_descending: bool = False) -> None:
        self.name = name
        """The key at which rivals for the range wait for their turn."""
        self._span = span
        self._is_descending = is_descending
        self.spans = Spans(unreserved(*span))

    def holding(self, key_count: int) -> Compare:
        start, end = self._span
        return Compare(start, "count", "eq", key_count, end)

    def in_order(self, keys: set[bytes]) -> list[bytes]:
        return sorted(keys, reverse=self._is_descending)

    def through(self, last: bytes) -> Self:
        """Return the part of the range that a scan has passed when it has found this key."""
        start, end = self._span
        span = (last, end) if self._is_descending else (start, last + b"\x00")
        return type(self)(self.name, span, is_descending=self._is_descending)

    def counting(self, execute: Execute) -> Plan[int]:
        total = 0
        for keys in self._parts():
            cursor: str | None = ""
            while cursor is not None:
                found, cursor = yield from execute(api_calls.count_slice(keys, cursor))
                total += found
        return total

    def listing(self, execute: Execute, limit: int | None) -> Plan[list[bytes]]:
        """Return the first keys in order. Raises TooLarge if they are far too many for a transaction."""
        found: list[bytes] = []
        for keys in self._parts():
            cursor = None
            for number in count(1):
                wanted = PAGE_ITEMS if limit is None else min(PAGE_ITEMS, limit - len(found))
                if not wanted:
                    return found
                page = yield from execute(api_calls.scan_page(keys, cursor, wanted))
                found += (item.key for item in page.items)
                if (cursor := page.next) is None:
                    break
                if found and number % CHECK_EVERY_PAGES == 0:
                    yield from execute(attempt({}, [op.get(found[0])], read_count=len(found)))
        return found

    def _parts(self) -> Sequence[Range]:
        parts = [
            Range(start=start or None, end=end, is_descending=self._is_descending, keys_only=True)
            for start, end in self.spans
        ]
        return parts[::-1] if self._is_descending else parts
