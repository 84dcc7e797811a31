"""Tells the keys that users see from *leftovers*: the records that stay after all such keys are deleted.

These are Redis' counters, scripts, settings and messages, what it has yet to sweep, and the summaries of
empty queues. Ops depend on the answer, so it is part of the log's format.
"""

from collections.abc import Callable, Iterator

from kvstore.reserved import prefix_end
from kvstore.store.format.keys import HEAD, HEAD_END
from kvstore.store.queues.layout import SUMMARIES
from kvstore.store.redis.space import FLUSHING, KEYS, PREFIXES, database_of


def has_visible_keys(scan: Callable[[bytes, bytes], Iterator[tuple[bytes, bytes]]]) -> bool:
    """Reads a few records of each Redis database, however many leftovers there are."""
    start: bytes | None = b""
    while start is not None and (first := next(scan(HEAD + start, HEAD_END), None)):
        key = first[0][1:]
        if key.startswith(SUMMARIES):
            start = prefix_end(SUMMARIES)
        elif (database := database_of(key)) is None or key.startswith(PREFIXES[database] + KEYS):
            return True
        else:
            prefix = PREFIXES[database]
            if key == prefix + FLUSHING or key > prefix + KEYS:
                start = prefix_end(prefix)
            else:
                start = prefix + (FLUSHING if key < prefix + FLUSHING else KEYS)
    return False
