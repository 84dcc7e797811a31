"""Commands on sorted sets. `scores.py` describes how they are stored."""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Literal, TypeAlias

from kvstore.ports.redis.engine import cursors, pops
from kvstore.ports.redis.engine.arguments import FLOAT, SYNTAX_ERROR, count, double, integer
from kvstore.ports.redis.engine.commands.sets import Members
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Blocked, Outcome, Work
from kvstore.ports.redis.engine.records import Row
from kvstore.ports.redis.engine.replies import NULL_ARRAY, CommandError, Double, Pairs, Reply, format_double
from kvstore.ports.redis.engine.scores import SCORE_BYTES, SortedSet, unpack_score
from kvstore.ports.redis.engine.table import Arguments, command
from kvstore.ports.redis.engine.tree import positions

_By: TypeAlias = Literal["rank", "score", "lex"]
_Aggregate: TypeAlias = Callable[[float, float], float]
_Span: TypeAlias = Callable[[SortedSet], Work[list[range]]]
"""Returns the ranks that a range covers, in ascending order. Only a BYLEX range can have several parts."""

_MEMBER_OVERHEAD_BYTES: Final = 48
"""A lower bound on a member's overhead in the log, to refuse a large result early."""
_ENDS: Final = (b"min", b"max")
_AGGREGATES: Final[dict[bytes, _Aggregate]] = {
    b"sum": lambda a, b: _zero_for_nan(a + b),
    b"min": min,
    b"max": max,
}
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
    """Splits ZADD's arguments into its options and the score-member pairs that follow."""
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
    """Returns the score that ZADD stores, or None if NX, XX, GT or LT leave the member unchanged."""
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


@command("zscan", -3, "readonly")
def zscan(database: Database, arguments: Arguments) -> Work[Reply]:
    cursor, zset = cursors.parse_cursor(arguments[1]), _find(database, arguments[0])
    if zset is None:
        return [b"0", []]
    options, walk = cursors.parse_options(arguments[2:]), cursors.Walk.of_members(database, zset.header)
    found: list[bytes] = []

    def take(row: Row) -> None:
        key, value, _ = row
        member = value[SCORE_BYTES:] or walk.name_of(key)
        if cursors.matches(database, options.pattern, member) and zset.is_live(member, value):
            found.extend((member, format_double(unpack_score(value))))
            database.count_reply(len(member) + len(found[-1]), 2)

    cursor = yield from walk.page(cursor, cursors.page_size(zset.tree.size, options), take)
    return [b"%d" % cursor, found]


# Ranges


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
    """Runs ZRANGE or a variant. If `by` or `reverse` is None, the options BYSCORE, BYLEX and REV set it."""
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
    spans = yield from span(zset)
    if by == "rank":
        offset, size = 0, zset.tree.size
        spans = [range(size - each.stop, size - each.start) for each in spans] if reverse else spans
    items: list[bytes] = []
    for ranks in _limited(spans, offset, count_max, reverse):
        if ranks:
            items += yield from zset.tree.read(ranks.start, ranks.stop, reverse)
        yield from database.pace(1)
    flat = yield from _flatten(database, items, has_scores)
    return Pairs(flat) if has_scores else flat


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
    span, zset = _span(by, *arguments[1:]), _find(database, arguments[0])
    return 0 if zset is None else sum(map(len, (yield from span(zset))))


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
    if zset is None or not (spans := list(filter(None, (yield from span(zset))))):
        return 0
    for ranks in reversed(spans):
        zset.remove(ranks.start, ranks.stop)
        yield from database.pace(1)
    yield from zset.save()
    return sum(map(len, spans))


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
            return name, (yield from _flatten(database, items, has_scores=True))
        yield from database.pace()
    return None


# Unions and intersections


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
    if (zset := _find(database, name)) is None:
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


# Helpers for all commands of this file


def _flatten(database: Database, items: list[bytes], has_scores: bool) -> Work[list[Reply]]:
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
