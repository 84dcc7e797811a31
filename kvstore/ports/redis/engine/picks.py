"""Picks random members for SRANDMEMBER and HRANDFIELD."""

from collections.abc import Iterator

from kvstore.ports.redis.engine.arguments import INTEGER_MAX, integer_between
from kvstore.ports.redis.engine.database import Database


def parse_count(word: bytes) -> int:
    return integer_between(word, -INTEGER_MAX)


def positions(database: Database, size: int, count: int) -> Iterator[int]:
    """Yields up to `count` distinct random numbers below `size`. A negative count allows repeats."""
    random = database.records.random
    if count < 0:
        database.check_reply(-count)
        yield from (random(size) for _ in range(-count))
        return
    # This is a partial Fisher-Yates shuffle that stores only the positions it has swapped.
    moved: dict[int, int] = {}
    for last in range(size - 1, max(size - count, 0) - 1, -1):
        place = random(last + 1)
        yield moved.get(place, place)
        moved[place] = moved.pop(last, last)
