"""Sorted sets."""

import math
from collections.abc import Callable
from functools import partial
from typing import Final, Literal, TypeAlias

from kvstore.redis import pops
from kvstore.redis.arguments import FLOAT, SYNTAX_ERROR, count, double, integer
from kvstore.redis.database import Database
from kvstore.redis.layout import Kind
from kvstore.redis.outcomes import Blocked, Outcome, Work
from kvstore.redis.replies import NULL_ARRAY, CommandError, Double, Pairs, Reply
from kvstore.redis.scores import SCORE_BYTES, SortedSet, unpack_score
from kvstore.redis.table import Arguments, command
from kvstore.redis.tree import positions

_By: TypeAlias = Literal["rank", "score", "lex"]
_Span: TypeAlias = Callable[[SortedSet], tuple[int, int]]
"""Gives the first rank of a range, and the one after its last."""

_ENDS: Final = (b"min", b"max")
_ADD_OPTIONS: Final = (b"nx", b"xx", b"gt", b"lt", b"ch", b"incr")


# Members


@command("zadd", -4, "write")
def zadd(database: Database, arguments: Arguments) -> Work[Reply]:
    options, words = _add_options(arguments[1:])
    scores = []
    for word in words[::2]:
        scores.append(double(word))
        yield from database.pace(1)
    zset = _find(database, arguments[0])
    if zset is None and b"xx" in options:
        return None if b"incr" in options else 0
    zset = zset or SortedSet(database, database.create(arguments[0], Kind.ZSET))
    size, changed = zset.tree.size, 0
    score: float | None = None
    for given, member in zip(scores, words[1::2], strict=True):
        database.check_member(member)
        old = zset.score(member)
        score = _new_score(old, given, options)
        if score is not None and score != old:
            zset.set(member, score, old)
            changed += 1
        yield from database.pace(1)
    if changed:
        yield from zset.save()
    if b"incr" in options:
        return _double(score)
    return changed if b"ch" in options else zset.tree.size - size


def _add_options(words: Arguments) -> tuple[set[bytes], Arguments]:
    """Also returns the scores and members."""
    at = next((at for at, word in enumerate(words) if word.lower() not in _ADD_OPTIONS), len(words))
    options, rest = {word.lower() for word in words[:at]}, words[at:]
    if not rest or len(rest) % 2:
        raise CommandError(SYNTAX_ERROR)
    if {b"nx", b"xx"} <= options:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"nx", b"gt", b"lt"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"incr" in options and len(rest) > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")
    return options, rest


def _new_score(old: float | None, given: float, options: set[bytes]) -> float | None:
    """None if the options leave the member alone."""
    if old is None:
        return None if b"xx" in options else given
    if b"nx" in options:
        return None
    score = old + given if b"incr" in options else given
    if math.isnan(score):
        raise CommandError("ERR resulting score is not a number (NaN)")
    return None if (b"gt" in options and score <= old) or (b"lt" in options and score >= old) else score


@command("zincrby", 4, "write")
def zincrby(database: Database, arguments: Arguments) -> Work[Reply]:
    return zadd(database, [arguments[0], b"incr", *arguments[1:]])


@command("zrem", -3, "write")
def zrem(database: Database, arguments: Arguments) -> Work[Reply]:
    zset = _find(database, arguments[0])
    if zset is None:
        return 0
    size = zset.tree.size
    for member in arguments[1:]:
        if (score := zset.score(member)) is not None:
            rank = zset.rank(member, score)
            zset.remove(rank, rank + 1)
        yield from database.pace(1)
    if zset.tree.size < size:
        yield from zset.save()
    return size - zset.tree.size


@command("zcard", 2, "readonly")
def zcard(database: Database, arguments: Arguments) -> Reply:
    header = database.collection(arguments[0], Kind.ZSET)
    return 0 if header is None else header.size


@command("zscore", 3, "readonly")
def zscore(database: Database, arguments: Arguments) -> Reply:
    zset = _find(database, arguments[0])
    return None if zset is None else _double(zset.score(arguments[1]))


@command("zmscore", -3, "readonly")
def zmscore(database: Database, arguments: Arguments) -> Work[Reply]:
    zset, scores = _find(database, arguments[0]), []
    for member in arguments[1:]:
        scores.append(None if zset is None else _double(zset.score(member)))
        yield from database.pace(1)
    return scores


@command("zrank", 3, "readonly")
def zrank(database: Database, arguments: Arguments) -> Reply:
    return _rank(database, arguments, reverse=False)


@command("zrevrank", 3, "readonly")
def zrevrank(database: Database, arguments: Arguments) -> Reply:
    return _rank(database, arguments, reverse=True)


def _rank(database: Database, arguments: Arguments, reverse: bool) -> Reply:
    name, member = arguments
    zset = _find(database, name)
    if zset is None or (score := zset.score(member)) is None:
        return None
    rank = zset.rank(member, score)
    return zset.tree.size - 1 - rank if reverse else rank


# Ranges


@command("zrange", -4, "readonly")
def zrange(database: Database, arguments: Arguments) -> Work[Reply]:
    return _range(database, arguments, None, None)


@command("zrevrange", -4, "readonly")
def zrevrange(database: Database, arguments: Arguments) -> Work[Reply]:
    return _range(database, arguments, "rank", reverse=True)


@command("zrangebyscore", -4, "readonly")
def zrangebyscore(database: Database, arguments: Arguments) -> Work[Reply]:
    return _range(database, arguments, "score", reverse=False)


@command("zrevrangebyscore", -4, "readonly")
def zrevrangebyscore(database: Database, arguments: Arguments) -> Work[Reply]:
    return _range(database, arguments, "score", reverse=True)


@command("zrangebylex", -4, "readonly")
def zrangebylex(database: Database, arguments: Arguments) -> Work[Reply]:
    return _range(database, arguments, "lex", reverse=False)


@command("zrevrangebylex", -4, "readonly")
def zrevrangebylex(database: Database, arguments: Arguments) -> Work[Reply]:
    return _range(database, arguments, "lex", reverse=True)


def _range(database: Database, arguments: Arguments, by: _By | None, reverse: bool | None) -> Work[Reply]:
    """Options may choose what is None."""
    name, low, high = arguments[:3]
    has_scores, offset, count_max, at = False, 0, -1, 3
    while at < len(arguments):
        match arguments[at].lower():
            case b"withscores":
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
    zset = _find(database, name)
    if zset is None:
        return []
    start, stop = span(zset)
    if by != "rank":
        start, stop = _limited(start, stop, offset, count_max, reverse)
    elif reverse:
        start, stop = zset.tree.size - stop, zset.tree.size - start
    items = yield from zset.tree.read(start, stop, reverse)
    flat = yield from _flat(database, items, has_scores)
    return Pairs(flat) if has_scores else flat


def _limited(start: int, stop: int, offset: int, count_max: int, reverse: bool) -> tuple[int, int]:
    length = stop - start - offset if offset >= 0 else 0
    length = max(length if count_max < 0 else min(length, count_max), 0)
    start = stop - offset - length if reverse else start + offset
    return start, start + length


@command("zcount", 4, "readonly")
def zcount(database: Database, arguments: Arguments) -> Reply:
    return _count(database, arguments, "score")


@command("zlexcount", 4, "readonly")
def zlexcount(database: Database, arguments: Arguments) -> Reply:
    return _count(database, arguments, "lex")


def _count(database: Database, arguments: Arguments, by: _By) -> Reply:
    span, zset = _span(by, *arguments[1:]), _find(database, arguments[0])
    return 0 if zset is None else len(range(*span(zset)))


@command("zremrangebyrank", 4, "write")
def zremrangebyrank(database: Database, arguments: Arguments) -> Work[Reply]:
    return _remove_range(database, arguments, "rank")


@command("zremrangebyscore", 4, "write")
def zremrangebyscore(database: Database, arguments: Arguments) -> Work[Reply]:
    return _remove_range(database, arguments, "score")


@command("zremrangebylex", 4, "write")
def zremrangebylex(database: Database, arguments: Arguments) -> Work[Reply]:
    return _remove_range(database, arguments, "lex")


def _remove_range(database: Database, arguments: Arguments, by: _By) -> Work[Reply]:
    span, zset = _span(by, *arguments[1:]), _find(database, arguments[0])
    if zset is None or not (ranks := range(*span(zset))):
        return 0
    zset.remove(ranks.start, ranks.stop)
    yield from zset.save()
    return len(ranks)


def _span(by: _By, low: bytes, high: bytes) -> _Span:
    """Reads the bounds at once, because Redis reports their errors before it looks at the key."""
    if by == "rank":
        first, last = integer(low), integer(high)
        return lambda zset: positions(first, last, zset.tree.size)
    bound = _score_bound if by == "score" else _lex_bound
    start, stop = bound(low, is_high=False), bound(high, is_high=True)
    return lambda zset: (start(zset), stop(zset))


def _score_bound(word: bytes, is_high: bool) -> Callable[[SortedSet], int]:
    """Unlike a score, a bound may be empty, begin with spaces, overflow, and end at a zero byte."""
    text = word.removeprefix(b"(").partition(b"\0")[0] or b"0"
    match = FLOAT.fullmatch(text.lstrip())
    if match is None:
        raise CommandError("ERR min or max is not a float")
    try:
        score = float.fromhex(text.decode()) if match["hex"] else float(text)
    except OverflowError:
        score = -math.inf if match["sign"] == b"-" else math.inf
    return lambda zset: zset.count_below(score, or_equal=is_high != word.startswith(b"("))


def _lex_bound(word: bytes, is_high: bool) -> Callable[[SortedSet], int]:
    """As in Redis, this has a meaning only if all members have the same score."""
    if word in (b"-", b"+"):
        return lambda zset: 0 if word == b"-" else zset.tree.size
    if not word.startswith((b"(", b"[")):
        raise CommandError("ERR min or max not valid string range item")
    member = word[1:] + (b"\0" if is_high == word.startswith(b"[") else b"")
    return lambda zset: zset.tree.rank(zset.tree.item(0)[:SCORE_BYTES] + member)


# Popping


@command("zpopmin", -2, "write")
def zpopmin(database: Database, arguments: Arguments) -> Work[Reply]:
    return _pop(database, arguments, is_back=False)


@command("zpopmax", -2, "write")
def zpopmax(database: Database, arguments: Arguments) -> Work[Reply]:
    return _pop(database, arguments, is_back=True)


def _pop(database: Database, arguments: Arguments, is_back: bool) -> Work[Reply]:
    if len(arguments) > 2:
        raise CommandError(SYNTAX_ERROR)
    has_count = len(arguments) == 2
    pop = pops.MultiPop(arguments[:1], is_back, count(arguments[1]) if has_count else 1)
    _, flat = (yield from _pop_first(database, pop)) or (b"", [])
    return Pairs(flat) if has_count else flat


@command("bzpopmin", -3, "write blocking noscript", (1, -2, 1))
def bzpopmin(database: Database, arguments: Arguments) -> Work[Outcome]:
    return _blocking_pop(database, arguments, is_back=False)


@command("bzpopmax", -3, "write blocking noscript", (1, -2, 1))
def bzpopmax(database: Database, arguments: Arguments) -> Work[Outcome]:
    return _blocking_pop(database, arguments, is_back=True)


def _blocking_pop(database: Database, arguments: Arguments, is_back: bool) -> Work[Outcome]:
    names, timeout_ms = arguments[:-1], pops.timeout_ms(arguments[-1])
    found = yield from _pop_first(database, pops.MultiPop(names, is_back, 1))
    return Blocked(names, timeout_ms) if found is None else [found[0], *found[1]]


@command("zmpop", -4, "write", partial(pops.counted_keys, 1))
def zmpop(database: Database, arguments: Arguments) -> Work[Reply]:
    return (yield from _multi_pop(database, pops.multi_pop(arguments, _ENDS))) or NULL_ARRAY


@command("bzmpop", -5, "write blocking", partial(pops.counted_keys, 2))
def bzmpop(database: Database, arguments: Arguments) -> Work[Outcome]:
    pop, timeout_ms = pops.multi_pop(arguments[1:], _ENDS), pops.timeout_ms(arguments[0])
    return (yield from _multi_pop(database, pop)) or Blocked(pop.names, timeout_ms)


def _multi_pop(database: Database, pop: pops.MultiPop) -> Work[Reply]:
    found = yield from _pop_first(database, pop)
    if found is None:
        return None
    name, flat = found
    pairs = []
    for at in range(0, len(flat), 2):
        pairs.append(flat[at : at + 2])
        yield from database.pace(at % 16 == 0)
    return [name, pairs]


def _pop_first(database: Database, pop: pops.MultiPop) -> Work[tuple[bytes, list[Reply]] | None]:
    for name in pop.names:
        if zset := _find(database, name):
            taken = min(pop.count_max, zset.tree.size)
            start = zset.tree.size - taken if pop.is_back else 0
            items = yield from zset.tree.read(start, start + taken, pop.is_back)
            if items:
                zset.remove(start, start + taken)
                yield from zset.save()
            return name, (yield from _flat(database, items, has_scores=True))
        yield from database.pace()
    return None


def _flat(database: Database, items: list[bytes], has_scores: bool) -> Work[list[Reply]]:
    flat: list[Reply] = []
    for at, item in enumerate(items):
        flat.append(item[SCORE_BYTES:])
        if has_scores:
            flat.append(Double(unpack_score(item)))
        if at % 64 == 63:
            yield from database.pace(8)
    return flat


def _double(score: float | None) -> Reply:
    return None if score is None else Double(score)


def _find(database: Database, name: bytes) -> SortedSet | None:
    header = database.collection(name, Kind.ZSET)
    return None if header is None else SortedSet(database, header)
