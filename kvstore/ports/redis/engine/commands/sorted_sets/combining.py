"""Commands that compute the union or the intersection of sorted sets."""

import math
from collections.abc import Callable, Iterator
from typing import Final, TypeAlias

from kvstore.ports.redis.engine import pops
from kvstore.ports.redis.engine.arguments import SYNTAX_ERROR, double, integer
from kvstore.ports.redis.engine.commands.sets import Members
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError, Reply
from kvstore.ports.redis.engine.scores import SCORE_BYTES, SortedSet, sorted_set_of, unpack_score
from kvstore.ports.redis.engine.table import Arguments, command

_Aggregate: TypeAlias = Callable[[float, float], float]

_MEMBER_OVERHEAD_BYTES: Final = 48
"""A lower bound on a member's overhead in the log, to refuse a large result early."""
_AGGREGATES: Final[dict[bytes, _Aggregate]] = {
    b"sum": lambda a, b: _zero_for_nan(a + b),
    b"min": min,
    b"max": max,
}


def _store_keys(words: Arguments) -> Arguments:
    return [words[1], *pops.counted_keys(2, words)]


@command("zunionstore", -4, "write", _store_keys)
def zunionstore(database: Database, arguments: Arguments) -> Work[Reply]:
    return _combine(database, arguments, "zunionstore", is_union=True)


@command("zinterstore", -4, "write", _store_keys)
def zinterstore(database: Database, arguments: Arguments) -> Work[Reply]:
    return _combine(database, arguments, "zinterstore", is_union=False)


def _combine(database: Database, arguments: Arguments, name: str, is_union: bool) -> Work[Reply]:
    source_count = integer(arguments[1])
    if source_count < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if source_count > len(arguments) - 2:
        raise CommandError(SYNTAX_ERROR)
    # Only one source set is open at a time, because each keeps the root of its tree in memory.
    names, sizes = arguments[2 : 2 + source_count], []
    for key in names:
        sizes.append(_source(database, key)[0])
        yield from database.pace()
    weights, aggregate = _combine_options(arguments[2 + source_count :], source_count)
    scores: dict[bytes, float] = {}
    size_bytes = 0
    # Process the smallest set first, as Redis does: the order of a float sum affects its rounding.
    for turn, at in enumerate(sorted(range(source_count), key=sizes.__getitem__)):
        earlier, scores = scores, scores if is_union else {}
        may_add = is_union or turn == 0
        for member, score in _source(database, names[at])[1]:
            weighted = _zero_for_nan(weights[at] * score) if may_add else weights[at] * score
            if member in earlier:
                scores[member] = aggregate(earlier[member], weighted)
            elif may_add:
                scores[member] = weighted
                size_bytes += len(member) + _MEMBER_OVERHEAD_BYTES
                database.check_write(size_bytes)
            yield from database.pace(1)
        yield from database.pace()
    database.remove(arguments[0])
    if scores:
        target = SortedSet(database, database.create(arguments[0], Kind.ZSET))
        for member, score in scores.items():
            target.set(member, score, None)
            yield from database.pace()
        yield from target.save()
    return len(scores)


def _source(database: Database, name: bytes) -> tuple[int, Iterator[tuple[bytes, float]]]:
    """Returns a set's size and its (member, score) pairs. The members of a plain set have the score 1."""
    record = database.find(name)
    if record is not None and record[0][0] == Kind.SET:
        members = Members(database, name)
        return members.size, ((member, 1.0) for page in members.pages() for member in page)
    if (zset := sorted_set_of(database, name)) is None:
        return 0, iter(())
    items = (item for _, run in zset.tree.runs(0, zset.tree.size) for item in run)
    return zset.tree.size, ((item[SCORE_BYTES:], unpack_score(item)) for item in items)


def _combine_options(words: Arguments, source_count: int) -> tuple[list[float], _Aggregate]:
    weights, aggregate, at = [1.0] * source_count, _AGGREGATES[b"sum"], 0
    while at < len(words):
        option, at = words[at].lower(), at + 1
        if option == b"weights" and at + source_count <= len(words):
            weights = [
                double(word, "ERR weight value is not a float") for word in words[at : at + source_count]
            ]
            at += source_count
        elif option == b"aggregate" and at < len(words) and words[at].lower() in _AGGREGATES:
            aggregate, at = _AGGREGATES[words[at].lower()], at + 1
        else:
            raise CommandError(SYNTAX_ERROR)
    return weights, aggregate


def _zero_for_nan(score: float) -> float:
    return 0.0 if math.isnan(score) else score
