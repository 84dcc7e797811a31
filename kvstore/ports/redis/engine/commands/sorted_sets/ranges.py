"""Commands that read, count and remove a range of a sorted set: by rank, by score or by name."""

import math
from collections.abc import Callable, Iterator
from typing import Literal, NamedTuple

from kvstore.ports.redis.engine.arguments import FLOAT, SYNTAX_ERROR, integer
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import CommandError, Pairs, Reply
from kvstore.ports.redis.engine.scores import SortedSet, flatten, sorted_set_of, store_items
from kvstore.ports.redis.engine.table import TWO_KEYS, Arguments, command
from kvstore.ports.redis.engine.tree import positions

type _By = Literal["rank", "score", "lex"]
type _Span = Callable[[SortedSet], Work[list[range]]]
"""Returns the ranks that a range covers, in ascending order. Only a BYLEX range can have several parts."""


class _Selection(NamedTuple):
    zset: SortedSet
    spans: list[range]
    """The ranks of the selected members. With `reverse`, the last range comes first."""
    reverse: bool
    has_scores: bool


def _register_range(name: str, by: _By | None, reverse: bool | None) -> None:
    @command(name, -4, "readonly")
    def zrange(database: Database, arguments: Arguments) -> Work[Reply]:
        return _range(database, arguments, by, reverse)


_register_range("zrange", None, None)
_register_range("zrevrange", "rank", reverse=True)
_register_range("zrangebyscore", "score", reverse=False)
_register_range("zrevrangebyscore", "score", reverse=True)
_register_range("zrangebylex", "lex", reverse=False)
_register_range("zrevrangebylex", "lex", reverse=True)


def _range(database: Database, arguments: Arguments, by: _By | None, reverse: bool | None) -> Work[Reply]:
    selection = yield from _select(database, arguments, by, reverse, allows_scores=True)
    if selection is None:
        return []
    items: list[bytes] = []
    for ranks in selection.spans:
        items += yield from selection.zset.tree.read(ranks.start, ranks.stop, selection.reverse)
        yield from database.pace(1)
    flat = yield from flatten(database, items, selection.has_scores)
    return Pairs(flat) if selection.has_scores else flat


@command("zrangestore", -5, "write", TWO_KEYS)
def zrangestore(database: Database, arguments: Arguments) -> Work[Reply]:
    selection = yield from _select(database, arguments[1:], None, None, allows_scores=False)
    # The target may be the source too. That is safe: a removed key's members are only deleted later.
    database.remove(arguments[0])
    if selection is None:
        return 0
    size, tree = sum(map(len, selection.spans)), selection.zset.tree
    database.check_records(size)
    runs = (run for ranks in selection.spans for _, run in tree.runs(ranks.start, ranks.stop))
    yield from store_items(database, arguments[0], (item for run in runs for item in run))
    return size


def _select(
    database: Database, arguments: Arguments, by: _By | None, reverse: bool | None, *, allows_scores: bool
) -> Work[_Selection | None]:
    """Finds the range of ZRANGE or a variant, or returns None if the key is missing. If `by` or `reverse` is
    None, the options BYSCORE, BYLEX and REV set it."""
    name, low, high = arguments[:3]
    has_scores, offset, count_max, at = False, 0, -1, 3
    while at < len(arguments):
        match arguments[at].lower():
            case b"withscores" if allows_scores:
                has_scores = True
            case b"limit" if at + 2 < len(arguments):
                offset, count_max = integer(arguments[at + 1]), integer(arguments[at + 2])
                at += 2
            case b"rev" if reverse is None:
                reverse = True
            case b"byscore" if by is None:
                by = "score"
            case b"bylex" if by is None:
                by = "lex"
            case _:
                raise CommandError(SYNTAX_ERROR)
        at += 1
        yield from database.pace(1)
    by, reverse = by or "rank", bool(reverse)
    if by == "rank" and count_max != -1:
        raise CommandError(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
        )
    if by == "lex" and has_scores:
        raise CommandError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    span = _span(by, high, low) if reverse and by != "rank" else _span(by, low, high)
    zset = sorted_set_of(database, name)
    if zset is None:
        return None
    spans = yield from span(zset)
    if by == "rank":
        offset, size = 0, zset.tree.size
        spans = [range(size - each.stop, size - each.start) for each in spans] if reverse else spans
    limited = []
    for ranks in _limited(spans, offset, count_max, reverse):
        if ranks:
            limited.append(ranks)
        yield from database.pace(1)
    return _Selection(zset, limited, reverse, has_scores)


def _limited(spans: list[range], offset: int, count_max: int, reverse: bool) -> Iterator[range]:
    """Applies LIMIT's offset and count to the ranges of ranks, and yields them in the order of the reply."""
    left = math.inf if count_max < 0 else count_max
    for ranks in reversed(spans) if reverse else spans:
        if offset < 0 or not left:
            return
        length = int(max(min(len(ranks) - offset, left), 0))
        start = ranks.stop - offset - length if reverse else ranks.start + offset
        yield range(start, start + length)
        offset, left = max(offset - len(ranks), 0), left - length


@command("zcount", 4, "readonly")
def zcount(database: Database, arguments: Arguments) -> Work[Reply]:
    return _count(database, arguments, "score")


@command("zlexcount", 4, "readonly")
def zlexcount(database: Database, arguments: Arguments) -> Work[Reply]:
    return _count(database, arguments, "lex")


def _count(database: Database, arguments: Arguments, by: _By) -> Work[Reply]:
    span, zset = _span(by, *arguments[1:]), sorted_set_of(database, arguments[0])
    return 0 if zset is None else sum(map(len, (yield from span(zset))))


def _register_removal(by: _By) -> None:
    @command(f"zremrangeby{by}", 4, "write")
    def zremrange(database: Database, arguments: Arguments) -> Work[Reply]:
        span, zset = _span(by, *arguments[1:]), sorted_set_of(database, arguments[0])
        if zset is None or not (spans := list(filter(None, (yield from span(zset))))):
            return 0
        for ranks in reversed(spans):
            zset.remove(ranks.start, ranks.stop)
            yield from database.pace(1)
        yield from zset.save()
        return sum(map(len, spans))


_register_removal("rank")
_register_removal("score")
_register_removal("lex")


def _span(by: _By, low: bytes, high: bytes) -> _Span:
    """Parses a range's bounds before the key is read, because Redis reports errors in that order."""
    if by == "rank":
        first, last = integer(low), integer(high)
        return lambda zset: _single_span(range(*positions(first, last, zset.tree.size)))
    if by == "score":
        start, stop = _score_bound(low, is_high=False), _score_bound(high, is_high=True)
        return lambda zset: _single_span(range(start(zset), stop(zset)))
    lowest, beyond = _lex_bound(low, is_high=False), _lex_bound(high, is_high=True)
    return lambda zset: _single_span(range(0)) if lowest is None else zset.ranks_by_name(lowest, beyond)


def _single_span(ranks: range) -> Work[list[range]]:
    yield from ()
    return [ranks]


def _score_bound(word: bytes, is_high: bool) -> Callable[[SortedSet], int]:
    """Parses a score bound. As in Redis, it may be empty, start with spaces, overflow or end at a NUL."""
    text = word.removeprefix(b"(").partition(b"\0")[0] or b"0"
    match = FLOAT.fullmatch(text.lstrip())
    if match is None:
        raise CommandError("ERR min or max is not a float")
    try:
        score = float.fromhex(text.decode()) if match["hex"] else float(text)
    except OverflowError:
        score = -math.inf if match["sign"] == b"-" else math.inf
    return lambda zset: zset.count_below(score, or_equal=is_high != word.startswith(b"("))


def _lex_bound(word: bytes, is_high: bool) -> bytes | None:
    """Parses a BYLEX bound into an inclusive start or an exclusive end. None sorts after every member."""
    if word in (b"-", b"+"):
        return b"" if word == b"-" else None
    if not word.startswith((b"(", b"[")):
        raise CommandError("ERR min or max not valid string range item")
    return word[1:] + (b"\0" if is_high == word.startswith(b"[") else b"")
