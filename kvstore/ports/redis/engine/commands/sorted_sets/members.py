"""Commands that add, read, remove and pop the members of a sorted set."""

import math
from functools import partial
from typing import Final

from kvstore.ports.redis.engine import cursors, picks, pops
from kvstore.ports.redis.engine.arguments import SYNTAX_ERROR, count, double
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.layout import Kind
from kvstore.ports.redis.engine.outcomes import Blocked, Outcome, Work
from kvstore.ports.redis.engine.records import Row
from kvstore.ports.redis.engine.replies import NULL_ARRAY, CommandError, Double, Pairs, Reply, format_double
from kvstore.ports.redis.engine.scores import SCORE_BYTES, SortedSet, flatten, sorted_set_of, unpack_score
from kvstore.ports.redis.engine.table import Arguments, command

_ENDS: Final = (b"min", b"max")
_ADD_OPTIONS: Final = (b"nx", b"xx", b"gt", b"lt", b"ch", b"incr")


@command("zadd", -4, "write")
def zadd(database: Database, arguments: Arguments) -> Work[Reply]:
    options, words = _add_options(arguments[1:])
    scores = []
    for word in words[::2]:
        scores.append(double(word))
        yield from database.pace(1)
    zset = sorted_set_of(database, arguments[0])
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
    zset = sorted_set_of(database, arguments[0])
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
    zset = sorted_set_of(database, arguments[0])
    return None if zset is None else _double(zset.score(arguments[1]))


@command("zmscore", -3, "readonly")
def zmscore(database: Database, arguments: Arguments) -> Work[Reply]:
    zset, scores = sorted_set_of(database, arguments[0]), []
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
    zset = sorted_set_of(database, name)
    if zset is None or (score := zset.score(member)) is None:
        return None
    rank = zset.rank(member, score)
    return zset.tree.size - 1 - rank if reverse else rank


@command("zrandmember", -2, "readonly")
def zrandmember(database: Database, arguments: Arguments) -> Work[Reply]:
    wanted, has_scores = picks.parse_count_and_option(arguments[1:], b"withscores")
    zset = sorted_set_of(database, arguments[0])
    if zset is None:
        return [] if len(arguments) > 1 else None
    database.count_reply(0, -wanted if wanted < 0 else min(wanted, zset.tree.size))
    items = []
    for position in picks.positions(database, zset.tree.size, wanted):
        items.append(zset.tree.item(position))
        database.count_reply(len(items[-1]) - SCORE_BYTES, has_scores)
        yield from database.pace(1)
    flat = yield from flatten(database, items, has_scores)
    if len(arguments) == 1:
        return flat[0]
    return Pairs(flat) if has_scores else flat


@command("zscan", -3, "readonly")
def zscan(database: Database, arguments: Arguments) -> Work[Reply]:
    cursor, zset = cursors.parse_cursor(arguments[1]), sorted_set_of(database, arguments[0])
    if zset is None:
        return [b"0", []]
    options, walk = cursors.parse_options(arguments[2:]), cursors.Walk.of_members(database, zset.header)
    found: list[bytes] = []

    def add(member: bytes, score: bytes) -> None:
        found.extend((member, format_double(unpack_score(score))))
        database.count_reply(len(member) + len(found[-1]), 2)

    def take(row: Row) -> None:
        key, value, _ = row
        member = value[SCORE_BYTES:] or walk.name_of(key)
        if cursors.matches(database, options.pattern, member) and zset.is_live(member, value):
            add(member, value)

    if cursors.is_small(cursor, zset.tree.size) and (items := (yield from _items_if_one_page(zset))):
        for item in items:
            if cursors.matches(database, options.pattern, member := item[SCORE_BYTES:]):
                add(member, item)
            yield from database.pace()
    else:
        cursor = yield from walk.page(cursor, cursors.page_size(zset.tree.size, options), take)
    return [b"%d" % cursor, found]


def _items_if_one_page(zset: SortedSet) -> Work[list[bytes]]:
    items: list[bytes] = []
    for _, run in zset.tree.runs(0, zset.tree.size):
        items += run
        if cursors.is_page_full(zset.database, sum(map(len, items))):
            return []
        yield from zset.database.pace()
    return items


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
        if zset := sorted_set_of(database, name):
            taken = min(pop.count_max, zset.tree.size)
            start = zset.tree.size - taken if pop.is_back else 0
            items = yield from zset.tree.read(start, start + taken, pop.is_back)
            if items:
                zset.remove(start, start + taken)
                yield from zset.save()
            return name, (yield from flatten(database, items, has_scores=True))
        yield from database.pace()
    return None


def _double(score: float | None) -> Reply:
    return None if score is None else Double(score)
