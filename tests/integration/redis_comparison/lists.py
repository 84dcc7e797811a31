from tests.integration.redis_comparison.draws import generates

NUMBERS = "list:numbers"
"""Holds only numbers, so that SORT can sort it without ALPHA."""
BLOCKING_WEIGHT = 0.08
"""Redis takes up to 100 ms to notice a timeout."""


def timeout(draw):
    return draw.one("0.01", "0.01", "1e-2", "0.01", -1, "x", "inf", "")


def several_keys(draw, kind, ends):
    """The arguments of LMPOP and ZMPOP."""
    keys = draw.some(lambda: draw.key(kind), 3)
    count = len(keys) if draw.chance(0.9) else draw.integer(-1, 5)
    options = [
        *draw.maybe("COUNT", draw.integer(-1, 5), probability=0.6),
        *draw.maybe("COUNT", 1, probability=0.05),
    ]
    return [count, *keys, draw.one(*ends, *ends, "x"), *options]


def _end(draw):
    return draw.one("LEFT", "right") if draw.chance(0.95) else "up"


@generates("lpush", "rpush", weight=3)
def push(draw, name):
    if draw.chance(0.15):
        return [NUMBERS, *draw.some(lambda: draw.one(draw.randint(-1, 3), draw.randint(-9, 9) / 2))]
    return [draw.key("list"), *draw.some(draw.member, draw.one(1, 4, 40))]


generates("lpushx", "rpushx")(push)


@generates("lpop", "rpop")
def pop(draw, name):
    return [draw.key("list"), *draw.maybe(draw.integer(-1), probability=0.5)]


@generates("blpop", "brpop", weight=BLOCKING_WEIGHT)
def blocking_pop(draw, name):
    return [*draw.some(lambda: draw.key("list"), 3), timeout(draw)]


@generates("lmpop")
def lmpop(draw, name):
    return several_keys(draw, "list", ("left", "RIGHT"))


@generates("blmpop", weight=BLOCKING_WEIGHT)
def blmpop(draw, name):
    return [timeout(draw), *lmpop(draw, name)]


@generates("lmove", "rpoplpush")
def move(draw, name):
    return [draw.key("list"), draw.key("list"), *([_end(draw), _end(draw)] if "move" in name else [])]


@generates("blmove", "brpoplpush", weight=BLOCKING_WEIGHT)
def blocking_move(draw, name):
    return [*move(draw, name), timeout(draw)]


@generates("llen")
def llen(draw, name):
    return [draw.key("list")]


@generates("lindex")
def lindex(draw, name):
    return [draw.key("list"), draw.integer(-30, 30)]


@generates("lset", "lrem")
def number_and_element(draw, name):
    return [draw.key("list"), draw.integer(-4, 4), draw.member()]


@generates("lrange", "ltrim")
def range_(draw, name):
    return [draw.key("list"), draw.integer(-40, 15), draw.integer(-15, 60)]


@generates("linsert")
def linsert(draw, name):
    return [draw.key("list"), draw.one("BEFORE", "after"), draw.member(), draw.member()]


# With the lowest rank, Redis overflows and ignores COUNT.
@generates("lpos", weight=2)
def lpos(draw, name):
    rank = draw.one(draw.randint(-3, 3), draw.randint(-1, 1), 2**63 - 1, 1 - 2**63)
    options = [["RANK", rank], ["COUNT", draw.integer(-1, 3)], ["maxlen", draw.integer(-1, 40)]]
    return [draw.key("list"), draw.member(), *draw.options(*options, probability=0.5)]
