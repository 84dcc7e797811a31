from functools import partial

from tests.integration.redis_comparison import draws
from tests.integration.redis_comparison.draws import page_of, unordered_pairs
from tests.integration.redis_comparison.lists import BLOCKING_WEIGHT, several_keys, timeout

_EQUAL_SCORES = "zset:equal"
_RISING_SCORES = "zset:rising"
"""Ranges of members have a meaning only in these two, where both orders agree."""


def _without_minus_zero(reply):
    """Redis keeps the sign of a zero score in a large set, but not in a small one. We never do."""
    kind, content = reply
    if isinstance(content, list):
        return kind, [_without_minus_zero(item) for item in content]
    return kind, b"0" if content == b"-0" else content


generates = partial(draws.generates, normal=_without_minus_zero)


def _score(draw):
    return draw.randint(-3, 6) if draw.chance(0.8) else draw.float()


def _bounds(draw, by):
    if by == "score":
        odd = ["-inf", "+inf", "-inf", "+inf", "", " 2", "2 "]
        return [
            f"{draw.one('', '', '(')}{_score(draw) if draw.chance(0.7) else draw.one(*odd)}" for _ in "ab"
        ]
    if by == "lex":
        return [
            draw.one("-", "+", "[", "(", "[a", "(a", "[ab", "(b", "[c", "[3", "(5", "a", "+a") for _ in "ab"
        ]
    return [draw.integer(-12, 6), draw.integer(-6, 20)]


def _key_and_bounds(draw, by):
    return [draw.one(_EQUAL_SCORES, _RISING_SCORES) if by == "lex" else draw.key("zset"), *_bounds(draw, by)]


def _by(name):
    return "lex" if "lex" in name else "score" if "score" in name or "count" in name else "rank"


@generates("zadd", weight=6)
def zadd(draw, name):
    options = draw.options(["NX"], ["xx"], ["GT"], ["LT"], ["CH"], ["INCR"], probability=0.12)
    pairs = draw.some(lambda: [_score(draw), draw.member()], draw.one(1, 1, 3, 12))
    return [draw.key("zset"), *options, *pairs]


@generates("zincrby", weight=3, may_spoil=False)
def zincrby(draw, name):
    if draw.chance(0.3):
        # No run raises a score often enough to pass the next name's.
        place = draw.randrange(8)
        return [_RISING_SCORES, 1000.0**place, "2468abcd"[place]]
    if draw.chance(0.6):
        return [_EQUAL_SCORES, 0, draw.member()]
    return [draw.key("zset"), draw.one(_score(draw), draw.float(), "nx"), draw.member()]


@generates("zrem", "zmscore")
def members(draw, name):
    return [draw.key("zset"), *draw.some(draw.member)]


@generates("zscore", "zrank", "zrevrank")
def member(draw, name):
    return [draw.key("zset"), draw.member()]


@generates("zcard")
def zcard(draw, name):
    return [draw.key("zset")]


@generates("zcount", "zlexcount", "zremrangebyrank", "zremrangebyscore", "zremrangebylex")
def key_and_bounds(draw, name):
    return _key_and_bounds(draw, _by(name))


@generates("zrange", weight=4)
def zrange(draw, name):
    by = draw.one("rank", "score", "lex") if name == "zrange" else _by(name)
    options = draw.options(["WITHSCORES"], ["LIMIT", draw.integer(-1, 3), draw.integer(-2, 4)])
    options += draw.maybe("REV", probability=0.4 if name == "zrange" else 0.03)
    return [*_key_and_bounds(draw, by), *([f"by{by}"] if name == "zrange" and by != "rank" else []), *options]


generates("zrevrange", "zrangebyscore", "zrevrangebyscore", "zrangebylex", "zrevrangebylex")(zrange)


@generates("zpopmin", "zpopmax")
def pop(draw, name):
    return [draw.key("zset"), *draw.maybe(draw.integer(-1, 4), probability=0.5)]


@generates("bzpopmin", "bzpopmax", weight=BLOCKING_WEIGHT)
def blocking_pop(draw, name):
    return [*draw.some(lambda: draw.key("zset"), 3), timeout(draw)]


@generates("zmpop")
def zmpop(draw, name):
    return several_keys(draw, "zset", ("min", "MAX"))


@generates("bzmpop", weight=BLOCKING_WEIGHT)
def bzmpop(draw, name):
    return [timeout(draw), *zmpop(draw, name)]


@generates("zunion", "zinter", "zdiff", "zintercard")
def combine(draw, name):
    keys = draw.some(lambda: draw.key(draw.one("zset", "zset", "set")), 3)
    weighing = [["WEIGHTS", *(_score(draw) for _ in keys)], ["AGGREGATE", draw.one("SUM", "min", "MAX")]]
    options = draw.options(*weighing, probability=0.03 if "diff" in name or "card" in name else 0.5)
    options += draw.maybe("WITHSCORES", probability=0.03 if "store" in name or "card" in name else 0.6)
    options += draw.maybe("LIMIT", draw.integer(-1, 3), probability=0.5 if "card" in name else 0.03)
    return [len(keys), *keys, *options]


@generates("zunionstore", "zinterstore", "zdiffstore")
def store(draw, name):
    return [draw.key("zset"), *combine(draw, name)]


@generates("zrangestore", weight=2)
def zrangestore(draw, name):
    words = zrange(draw, "zrange")
    return [draw.key("zset"), *(word for word in words if word != "WITHSCORES" or draw.chance(0.1))]


@generates("zrandmember", normal=draws.shape)
def zrandmember(draw, name):
    count = draw.one(draw.randint(-8, 30), draw.randint(-2, 2), 2**63 - 1, -(2**63))
    return [draw.key("zset"), *draw.maybe(count, *draw.maybe("WITHSCORES"), probability=0.8)]


def _scanned(reply):
    """From a small set, Redis' ZSCAN prints whole scores without an exponent."""
    kind, items = reply
    return unordered_pairs(
        (
            kind,
            [("$", float(text) or 0.0) if at % 2 else (mark, text) for at, (mark, text) in enumerate(items)],
        )
    )


@generates("zscan", normal=page_of(_scanned), may_spoil=False)
def zscan(draw, name):
    return [draw.key("zset"), draw.one(0, 0, 0, "x"), *draw.scan_options()]
