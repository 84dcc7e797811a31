"""Which keys of a range a Range returns, and in what order: filter, then sort, then limit.

A large range is read in pages, in the order of its keys. Each page is reduced to its *candidates*, the rows
that may still be in the answer, and so is their concatenation. `finish` makes the answer of the last ones.
"""

from collections.abc import Callable
from operator import itemgetter
from typing import Any, Final

from kvstore.store.etcd.tree import BY_KEY, BY_VALUE, DESCENDING, UNSORTED, Range
from kvstore.store.ops import INT64_MAX, Packed

_KEY, _VALUE, _CREATE, _MOD, _VERSION = range(5)
"""Positions in a packed `KeyValue`. A range may have too many rows to make a struct of each."""
_SORT_KEYS: Final = tuple(map(itemgetter, (_KEY, _VERSION, _CREATE, _MOD, _VALUE)))
"""The sort key of a row, indexed by `Range.sort_target`."""


def candidates(request: Range, rows: list[Packed]) -> list[Packed]:
    if has_filters(request):
        mod_max = request.max_mod_revision or INT64_MAX
        create_max = request.max_create_revision or INT64_MAX
        rows = [
            row
            for row in rows
            if request.min_mod_revision <= row[_MOD] <= mod_max
            and request.min_create_revision <= row[_CREATE] <= create_max
        ]
    rows = list(rows)  # Copy the list, because the caller still needs the length of the original.
    trim(request, rows)
    if not needs_values(request):
        _drop_values(rows)
    return rows


def trim(request: Range, rows: list[Packed]) -> list[Packed]:
    """Trims `rows` to the limit plus one, which shows whether there are more. Returns the removed rows."""
    if not 0 < request.limit < len(rows) - 1:
        return []
    if not _takes_first_keys(request):
        rows[:] = _sorted(request, rows)
    left_out = rows[request.limit + 1 :]
    del rows[request.limit + 1 :]
    return left_out


def rows_needed(request: Range) -> int:
    """How many of the first keys of a range can be candidates."""
    if request.count_only:
        return 0
    is_bounded = request.limit > 0 and _takes_first_keys(request) and not has_filters(request)
    return request.limit + 1 if is_bounded else INT64_MAX


def limit_after(request: Range, row_count: int) -> int:
    """Returns the limit for the next page of a Range, given that earlier pages have found `row_count`
    rows."""
    is_bounded = request.limit > 0 and _takes_first_keys(request)
    return max(1, request.limit - row_count) if is_bounded else request.limit


def needs_values(request: Range) -> bool:
    return not request.keys_only or request.sort_target == BY_VALUE


def is_complete(request: Range, rows: list[Packed]) -> bool:
    """Whether the keys that follow the candidates `rows` only need to be counted."""
    return request.count_only or (0 < request.limit < len(rows) and _takes_first_keys(request))


def finish(request: Range, rows: list[Packed]) -> tuple[list[Packed], bool]:
    """Returns the rows of the answer, and whether the limit has left any out."""
    rows = _sorted(request, rows)
    has_more = 0 < request.limit < len(rows)
    if has_more:
        rows = rows[: request.limit]
    if request.keys_only and request.sort_target == BY_VALUE:
        _drop_values(rows)
    return rows, has_more


def has_filters(request: Range) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def is_in_key_order(request: Range) -> bool:
    return request.sort_target == BY_KEY and request.sort_order != DESCENDING


def takes_last_keys(request: Range) -> bool:
    """Whether only the last `limit` keys can be in the answer."""
    is_reversed = request.sort_target == BY_KEY and request.sort_order == DESCENDING
    return is_reversed and request.limit > 0 and not request.count_only and not has_filters(request)


def order_of(request: Range) -> tuple[Callable[[Packed], Any], bool]:
    """The key to sort rows by, and whether the order is reversed."""
    return _SORT_KEYS[request.sort_target], request.sort_order == DESCENDING


def _takes_first_keys(request: Range) -> bool:
    """Whether the answer can contain only the first keys of the range. That is also true if the request has a
    sort target but neither a sort order nor a filter, because etcd then applies the limit before it sorts."""
    return is_in_key_order(request) or (request.sort_order == UNSORTED and not has_filters(request))


def _sorted(request: Range, rows: list[Packed]) -> list[Packed]:
    """Equal rows stay in the order of their keys."""
    if is_in_key_order(request):
        return rows
    key, is_reversed = order_of(request)
    return sorted(rows, key=key, reverse=is_reversed)


def _drop_values(rows: list[Packed]) -> None:
    for row in rows:
        row[_VALUE] = b""
