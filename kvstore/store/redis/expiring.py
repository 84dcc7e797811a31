"""Finds the keys of a range that have a deadline, without reading the range."""

from itertools import islice
from typing import Final

from kvstore.store.deadlines import KEY, parts
from kvstore.store.engine.interface import Engine, TooManyDeleted
from kvstore.store.format import keys

LISTED_MAX: Final = 2000
SKIPPED_MAX: Final = 10_000
"""`deadlines_in` gives up if it finds more than `LISTED_MAX` deadlines, or has to step over more than
`SKIPPED_MAX` deleted records in a row."""


def deadlines_in(
    engine: Engine, start: bytes, end: bytes, first_ms: int | None, until_ms: int | None = None
) -> dict[bytes, int] | None:
    """Returns the deadline of each key in [start, end) that expires at or before `until_ms`. The search
    passes all of the tablet's deadlines up to that time, including those of other keys, leases and locks. It
    returns None if there are too many.

    `first_ms` is `Machine.first_deadline_ms`. The search starts there, because the tombstones of all keys
    that have expired lie before it."""
    if first_ms is None:
        return {}
    first = keys.DEADLINE + keys.number(first_ms)
    last = keys.DEADLINE_END if until_ms is None else keys.DEADLINE + keys.number(until_ms + 1)
    try:
        rows = list(islice(engine.scan(first, last, skipped_max=SKIPPED_MAX), LISTED_MAX + 1))
    except TooManyDeleted:
        return None
    if len(rows) > LISTED_MAX:
        return None
    found = (parts(key) for key, _ in rows)
    return {subject: due_ms for due_ms, kind, subject in found if kind == KEY and start <= subject < end}
