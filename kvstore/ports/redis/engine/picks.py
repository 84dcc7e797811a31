"""Picks random members for SRANDMEMBER, HRANDFIELD and ZRANDMEMBER."""

from collections.abc import Iterator

from kvstore.ports.redis.engine.arguments import INTEGER_MAX, SYNTAX_ERROR, integer_between
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.replies import CommandError
from kvstore.ports.redis.engine.table import Arguments


def parse_count(word: bytes) -> int:
    return integer_between(word, -INTEGER_MAX)


def parse_count_and_option(words: Arguments, option: bytes) -> tuple[int, bool]:
    """Parses `[count [option]]`. Returns the count, and whether the option is there."""
    count = parse_count(words[0]) if words else 1
    has_option = len(words) > 1
    if has_option and (len(words) > 2 or words[1].lower() != option):
        raise CommandError(SYNTAX_ERROR)
    if has_option and abs(count) > INTEGER_MAX // 2:
        raise CommandError("ERR value is out of range")
    return count, has_option


def positions(database: Database, size: int, count: int) -> Iterator[int]:
    """Yields up to `count` distinct random numbers below `size`. A negative count allows repeats."""
    random = database.records.random
    if count < 0:
        database.check_reply(-count, -count)
        yield from (random(size) for _ in range(-count))
        return
    # This is a partial Fisher-Yates shuffle that stores only the positions it has swapped.
    moved: dict[int, int] = {}
    for last in range(size - 1, max(size - count, 0) - 1, -1):
        place = random(last + 1)
        yield moved.get(place, place)
        moved[place] = moved.pop(last, last)
