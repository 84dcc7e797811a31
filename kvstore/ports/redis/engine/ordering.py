"""Sorts a long list in steps, and yields to the event loop between them."""

import heapq
from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.outcomes import Work

_RUN_ITEMS: Final = 1000


def sort[T](
    database: Database, items: list[T], key: Callable[[T], Any], *, reverse: bool = False
) -> Work[list[T]]:
    """Returns the same as `sorted`, but yields to the event loop while it sorts."""
    runs = []
    for at in range(0, len(items), _RUN_ITEMS):
        runs.append(sorted(items[at : at + _RUN_ITEMS], key=key, reverse=reverse))
        yield from database.pace(len(runs[-1]) // 8)
    merged = heapq.merge(*runs, key=key, reverse=reverse)
    result: list[T] = []
    while some := list(islice(merged, _RUN_ITEMS)):
        result += some
        yield from database.pace(len(some) // 4)
    return result
