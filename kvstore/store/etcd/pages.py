"""Reads a range of etcd's keys at a revision, a page at a time, so that no read holds up the event loop."""

from collections.abc import Iterable
from itertools import islice
from typing import Final

from kvstore.store.engine.interface import Engine
from kvstore.store.etcd import selection
from kvstore.store.etcd.space import PREFIX, KeyValue, row_of, stored_range
from kvstore.store.etcd.tree import BY_VALUE, Range
from kvstore.store.format import keys
from kvstore.store.format.records import (
    HAS_ATTRIBUTES,
    HAS_REFERENCE,
    HEAD_BYTES,
    NO_VALUES,
    Meta,
    unpack_head,
    whole_bytes,
)
from kvstore.store.kv import history
from kvstore.store.kv.counts import count_at
from kvstore.store.ops import Packed

PAGE_COST_MAX: Final = 3000
"""A page ends at this `history.Reader.cost`. One unit is about the time to read one small key."""
FIRST_PAGE_COST_MAX: Final = 1200
"""The lower cost limit for the first page of a single Range request, which is read in vain if the request
must then wait in line. It has room for a thousand small keys."""
BYTES_PER_COST: Final = 1024
COUNT_COST: Final = 50
"""The cost of a count from the key index."""


class Pages:
    """Reads the pages of one query, which share one budget. A page may be empty once that is used up."""

    def __init__(self, engine: Engine, meta: Meta, *, is_first: bool = False) -> None:
        self._cost_max = min(FIRST_PAGE_COST_MAX, PAGE_COST_MAX) if is_first else PAGE_COST_MAX
        self._is_first = is_first
        self._engine = engine
        self._meta = meta
        self._reader = history.Reader(engine)
        self._count_reader = history.Reader(engine)
        """Counting from the key index has its own reader, and so its own budget. If counting gives up, a page
        of keys is read instead, and that page still has its full budget."""

    def read(self, request: Range, revision: int) -> Packed:
        """Returns a `RangeResponse`. `revision` must be readable."""
        reader, newest = self._reader, self._meta.revision
        if reader.cost + self._count_reader.cost >= self._cost_max:
            return [newest, [], 0, request.key]
        start, end = stored_range(request.key, request.range_end)
        needed = selection.rows_needed(request)
        if not needed and request.range_end and (total := self._count(start, end, revision)) is not None:
            return [newest, [], total, None]
        is_from_end = self._is_first and revision == newest and selection.takes_last_keys(request)
        if is_from_end and (response := self._last_keys(request, start, end)):
            return response
        return self._first_keys(request, start, end, revision, needed)

    def _first_keys(self, request: Range, start: bytes, end: bytes, revision: int, needed: int) -> Packed:
        reader, newest = self._reader, self._meta.revision
        found: Iterable[tuple[bytes, bytes | None]]
        key_at = 0
        if start == end:
            found = ()
        elif revision < newest:
            found = reader.versions(start, end, revision)
        elif request.range_end:
            found, key_at = self._engine.scan(keys.HEAD + start, keys.HEAD + end), len(keys.HEAD)
        else:
            found = ((start, self._engine.get(keys.HEAD + start)),)
        rows: list[Packed] = []
        count, rest, cost_max = 0, None, self._cost_max
        name, value = slice(key_at + len(PREFIX), None), slice(HEAD_BYTES, None)
        values = self._engine if selection.needs_values(request) else NO_VALUES
        picks = 0 < request.limit < needed - 1 and request.sort_target != BY_VALUE
        for key, record in found:
            if record is None:
                reader.cost += 1
            else:
                count += 1
                reader.cost += 1 + (len(key) + len(record)) // BYTES_PER_COST
                if count <= needed:
                    if not record[0]:
                        # This is `row_of` for a record without flags, inlined because it runs for every key.
                        _, modified, created, version = unpack_head(record)
                        rows.append([key[name], record[value], created, modified, version, 0])
                    elif picks and record[0] == HAS_ATTRIBUTES:
                        # Most rows will be dropped, so the record stands in for its value and lease.
                        _, modified, created, version = unpack_head(record)
                        rows.append([key[name], b"", created, modified, version, record])
                    else:
                        rows.append(row := row_of(key[key_at:], record, values))
                        if record[0] & HAS_REFERENCE:
                            reader.cost += len(KeyValue(*row).value) // BYTES_PER_COST
                if count == needed and (total := self._count(start, end, revision)) is not None:
                    count = total
                    break
            if reader.cost >= cost_max and request.range_end:
                rest = key[name] + b"\x00"
                break
        if picks:
            rows = [
                row_of(PREFIX + row[0], row[-1], values) if type(row[-1]) is bytes else row
                for row in selection.candidates(request, rows)
            ]
        return [newest, selection.candidates(request, rows), count, rest]

    def _last_keys(self, request: Range, start: bytes, end: bytes) -> Packed | None:
        """Answers a request for the last keys of a range by scanning backwards. Returns None if the key index
        cannot supply the range's count, or if the keys do not fit into one page."""
        engine, newest = self._engine, self._meta.revision
        if (total := self._count(start, end, newest)) is None:
            return None
        needs_values, rows, cost = selection.needs_values(request), [], 0
        heads = engine.scan(keys.HEAD + start, keys.HEAD + end, reverse=True)
        for key, head in islice(heads, min(request.limit + 1, total)):
            cost += 1 + (len(key) + (whole_bytes(head) if needs_values else len(head))) // BYTES_PER_COST
            if cost > self._cost_max:
                return None
            rows.append(row_of(key[1:], head, engine if needs_values else NO_VALUES))
        return [newest, selection.candidates(request, rows[::-1]), total, None]

    def _count(self, start: bytes, end: bytes, revision: int) -> int | None:
        total = count_at(self._engine, self._meta, self._count_reader, start, end, revision)
        if total is not None:
            self._reader.cost += COUNT_COST
        return total
