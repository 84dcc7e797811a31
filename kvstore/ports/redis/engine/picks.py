"""Random choices of SRANDMEMBER and HRANDFIELD."""

from collections.abc import Iterator

from kvstore.ports.redis.engine.arguments import INTEGER_MAX, integer_between
from kvstore.ports.redis.engine.database import Database


def parse_count(word: bytes) -> int:
    return integer_between(word, -INTEGER_MAX)


def positions(database: Database, size: int, count: int) -> Iterator[int]:
    """Up to `count` different numbers below `size`; or, if it is negative, `-count` that may repeat."""
    random = database.records.random
    if count < 0:
        database.check_reply(-count)
        yield from (random(size) for _ in range(-count))
        return
    # The first steps of a Fisher-Yates shuffle, which keeps only the places that it has changed.
    moved: dict[int, int] = {}
    for last in range(size - 1, max(size - count, 0) - 1, -1):
        place = random(last + 1)
        yield moved.get(place, place)
        moved[place] = moved.pop(last, last)
