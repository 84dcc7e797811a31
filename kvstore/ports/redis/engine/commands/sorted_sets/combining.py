"""Commands that compute the union, the intersection or the difference of sorted sets.

Only a few sources are open at a time, because each keeps the root of its tree in memory."""

import math
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Final, Literal

from msgspec import Struct

from kvstore.ports.redis.engine import ordering, pops
from kvstore.ports.redis.engine.arguments import INTEGER_MAX, SYNTAX_ERROR, count, double, integer
from kvstore.ports.redis.engine.commands.sets import NEGATIVE_LIMIT, Members
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError, Pairs, Reply
from kvstore.ports.redis.engine.scores import (
    SCORE_BYTES,
    flatten,
    pack_score,
    sorted_set_of,
    store_items,
    unpack_score,
)
from kvstore.ports.redis.engine.table import Arguments, command

type _Operation = Literal["union", "inter", "diff"]
type _Aggregate = Callable[[float, float], float]
type _Scores = dict[bytes, float]

_MEMBER_OVERHEAD_BYTES: Final = 48
"""A stored member takes at least this many bytes besides its name. The figure serves to refuse a large result
early."""
_REPLIED_OVERHEAD_BYTES: Final = 6
_SCANNED_PER_LOOKUP: Final = 5
"""Looking up one member takes about as long as scanning this many."""
_BATCH_BYTES: Final = 8 << 20
"""An intersection or difference reads its first input set in batches of this many bytes, to limit memory."""
_AGGREGATES: Final[dict[bytes, _Aggregate]] = {
    b"sum": lambda a, b: _zero_for_nan(a + b),
    b"min": min,
    b"max": max,
}


class _Request(Struct):
    operation: _Operation
    sources: list[tuple[bytes, float]]
    """The keys and their weights, in the order in which they are combined."""
    aggregate: _Aggregate = _AGGREGATES[b"sum"]
    has_scores: bool = False
    count_max: int = 0


class _Source:
    """A sorted set, or a plain set, whose members have the score 1."""

    def __init__(self, database: Database, name: bytes) -> None:
        record = database.find(name)
        is_plain = record is None or record[0][0] == Kind.SET
        self._members = Members(database, name) if record and is_plain else None
        self._zset = None if is_plain else sorted_set_of(database, name)
        self.size = self._zset.tree.size if self._zset else self._members.size if self._members else 0

    def pages(self, weight: float = 1.0) -> Iterator[_Scores]:
        if self._members:
            yield from (dict.fromkeys(page, weight) for page in self._members.pages())
        elif self._zset:
            for _, run in self._zset.tree.runs(0, self.size):
                yield {item[SCORE_BYTES:]: _zero_for_nan(weight * unpack_score(item)) for item in run}

    def pages_with(self, wanted: _Scores) -> Iterator[_Scores]:
        """Yields the scores of the `wanted` members, or of all members if a scan is faster than lookups."""
        if self.size <= _SCANNED_PER_LOOKUP * len(wanted):
            return self.pages()
        return ({} if (score := self._score(each)) is None else {each: score} for each in wanted)

    def _score(self, member: bytes) -> float | None:
        if self._zset:
            return self._zset.score(member)
        return 1.0 if self._members and member in self._members else None


def _store_keys(words: Arguments) -> Arguments:
    return [words[1], *pops.counted_keys(2, words)]


def _register(operation: _Operation) -> None:
    name = f"z{operation}"
    options = () if operation == "diff" else (b"weights", b"aggregate")

    @command(name, -3, "readonly", partial(pops.counted_keys, 1))
    def read(database: Database, arguments: Arguments) -> Work[Reply]:
        request = yield from _parse(database, arguments, name, operation, (*options, b"withscores"))
        scores = yield from _combine(database, request, database.check_reply, _REPLIED_OVERHEAD_BYTES)
        items = []
        for member, score in scores.items():
            items.append(pack_score(score) + member)
            yield from database.pace(1)
        items = yield from ordering.sort(database, items, bytes)
        flat = yield from flatten(database, items, request.has_scores)
        return Pairs(flat) if request.has_scores else flat

    @command(f"{name}store", -4, "write", _store_keys)
    def store(database: Database, arguments: Arguments) -> Work[Reply]:
        request = yield from _parse(database, arguments[1:], f"{name}store", operation, options)

        def check_size(size_bytes: int, count: int) -> None:
            database.check_write(size_bytes)
            database.check_records(count)

        scores = yield from _combine(database, request, check_size, _MEMBER_OVERHEAD_BYTES)
        database.remove(arguments[0])
        yield from store_items(database, arguments[0], (pack_score(s) + m for m, s in scores.items()))
        return len(scores)


_register("union")
_register("inter")
_register("diff")


@command("zintercard", -3, "readonly", partial(pops.counted_keys, 1))
def zintercard(database: Database, arguments: Arguments) -> Work[Reply]:
    request = yield from _parse(database, arguments, "zintercard", "inter", (b"limit",))
    total = 0
    pages = _Source(database, request.sources[0][0]).pages()
    while batch := (yield from _next_batch(database, pages, request.count_max or INTEGER_MAX)):
        total += len((yield from _filter(database, request, batch)))
        if 0 < request.count_max <= total:
            return request.count_max
    return total


def _combine(
    database: Database, request: _Request, check_size: Callable[[int, int], None], overhead_bytes: int
) -> Work[_Scores]:
    """Computes the union, intersection or difference. `check_size` is called with the result's bytes and
    members as it grows. Each member counts `overhead_bytes` extra."""
    scores: _Scores = {}
    size_bytes = 0
    if request.operation != "union":
        name, weight = request.sources[0]
        pages = _Source(database, name).pages(weight)
        while batch := (yield from _next_batch(database, pages)):
            found = yield from _filter(database, request, batch)
            size_bytes += sum(map(len, found)) + overhead_bytes * len(found)
            scores |= found
            check_size(size_bytes, len(scores))
        return scores
    for name, weight in request.sources:
        for page in _Source(database, name).pages(weight):
            for member, score in page.items():
                if member in scores:
                    scores[member] = request.aggregate(scores[member], score)
                else:
                    scores[member] = score
                    size_bytes += len(member) + overhead_bytes
            check_size(size_bytes, len(scores))
            yield from database.pace(len(page))
        yield from database.pace()
    return scores


def _next_batch(database: Database, pages: Iterator[_Scores], count: int = INTEGER_MAX) -> Work[_Scores]:
    """Joins the next pages, until they have `count` members or `_BATCH_BYTES`."""
    batch: _Scores = {}
    size_bytes = 0
    for page in pages:
        batch |= page
        size_bytes += sum(map(len, page)) + _MEMBER_OVERHEAD_BYTES * len(page)
        yield from database.pace(len(page) // 2)
        if size_bytes >= _BATCH_BYTES or len(batch) >= count:
            break
    return batch


def _filter(database: Database, request: _Request, batch: _Scores) -> Work[_Scores]:
    """Returns those members of a batch of the first source that are in the intersection or difference."""
    for name, weight in islice(request.sources, 1, None):
        common: _Scores = {}
        for page in _Source(database, name).pages_with(batch):
            for member in filter(batch.__contains__, page):
                common[member] = request.aggregate(batch[member], weight * page[member])
            yield from database.pace(1 + len(page) // 2)
        if request.operation == "inter":
            batch = common
        else:
            for member in common:
                del batch[member]
                yield from database.pace(1)
        yield from database.pace()
        if not batch:
            break
    return batch


def _parse(
    database: Database, words: Arguments, name: str, operation: _Operation, allowed: tuple[bytes, ...]
) -> Work[_Request]:
    """Parses the number of keys, the keys and the options. As in Redis, the keys' types are checked first."""
    source_count = integer(words[0])
    if source_count < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if source_count >= len(words):
        raise CommandError(SYNTAX_ERROR)
    sizes = []
    for key in words[1 : 1 + source_count]:
        sizes.append(_Source(database, key).size)
        yield from database.pace()
    request, weights, at = _Request(operation, []), [1.0] * source_count, 1 + source_count
    while at < len(words):
        option, at = words[at].lower() if words[at].lower() in allowed else None, at + 1
        if option == b"weights" and at + source_count <= len(words):
            for place in range(source_count):
                weights[place] = double(words[at + place], "ERR weight value is not a float")
                yield from database.pace(1)
            at += source_count
        elif option == b"aggregate" and at < len(words) and words[at].lower() in _AGGREGATES:
            request.aggregate, at = _AGGREGATES[words[at].lower()], at + 1
        elif option == b"limit" and at < len(words):
            request.count_max, at = count(words[at], NEGATIVE_LIMIT), at + 1
        elif option == b"withscores":
            request.has_scores = True
        else:
            raise CommandError(SYNTAX_ERROR)
        yield from database.pace(1)
    # Take the smallest set first, as Redis does: the order of a float sum affects its rounding.
    order = range(source_count) if operation == "diff" else sorted(range(source_count), key=sizes.__getitem__)
    request.sources = [(words[1 + place], weights[place]) for place in order]
    return request


def _zero_for_nan(score: float) -> float:
    return 0.0 if math.isnan(score) else score
