"""Ids from the clock are left out. Trimming with `~` depends on the sizes of Redis' nodes, so it is drawn
only where nothing is to be removed."""

from tests.integration.redis_comparison.draws import generates

_LAST = 2**64 - 1
_ODD_IDS = ["0", "0-0", "0-*", "", "-", "+", "1-", "-1", "1-2-3", " 7", "+3-+1", "07", "(", "1-**", 2**64]


def entry_id(draw, *others):
    if draw.chance(0.08):
        return draw.one(*_ODD_IDS)
    ms = draw.randint(0, 60)
    return draw.one(ms, f"{ms}-0", f"{ms}-{draw.one(1, 2, _LAST)}", *others)


def _trim(draw):
    threshold = draw.one(["MAXLEN", draw.integer(-1, 12)], ["minid", entry_id(draw)])
    if draw.chance(0.2):
        return ["MAXLEN", "~", 1000, *draw.maybe("LIMIT", draw.integer(-1))]
    extra = draw.options(["LIMIT", draw.randint(0, 1)], ["MAXLEN", 3], probability=0.05)
    return [threshold[0], *draw.maybe("="), threshold[1], *extra]


def _without_stale_error(reply):
    """If the sequence of `MS-*` would overflow, Redis chooses its text by an `errno` that it has not set."""
    if reply[0] != "-":
        return reply
    usual = b"The ID specified in XADD is equal or smaller than the target stream top item"
    return "-", reply[1].replace(b"Elements are too large to be stored", usual)


@generates("xadd", weight=8, normal=_without_stale_error)
def xadd(draw, name):
    ms = draw.one(draw.randint(0, 60), 60, 61)
    id_ = entry_id(draw, *[f"{ms}-*"] * 6) if draw.chance(0.995) else f"{_LAST}-{_LAST}"
    options = draw.options(["NOMKSTREAM"], _trim(draw), probability=0.15)
    return [draw.key("stream"), *options, id_, *draw.some(lambda: [draw.member(), draw.value()], 2)]


@generates("xtrim")
def xtrim(draw, name):
    return [draw.key("stream"), *_trim(draw)]


@generates("xdel")
def xdel(draw, name):
    return [
        draw.key("stream"),
        *draw.some(lambda: entry_id(draw, f"{draw.one(60, 61)}-{draw.randint(0, 9)}")),
    ]


@generates("xlen")
def xlen(draw, name):
    return [draw.key("stream")]


@generates("xrange", "xrevrange", weight=2)
def xrange(draw, name):
    low = f"{draw.one('', '', '(')}{entry_id(draw, '-', '-', '61-2')}"
    high = f"{draw.one('', '', '(')}{entry_id(draw, '+', '+', 60, '61-5', f'{_LAST}-{_LAST}')}"
    bounds = [low, high] if name == "xrange" else [high, low]
    return [draw.key("stream"), *bounds, *draw.maybe("COUNT", draw.integer(-1, 4))]


@generates("xread", weight=2, in_scripts=False)
def xread(draw, name):
    keys = draw.some(lambda: draw.key("stream"), 3)
    options = draw.options(["COUNT", draw.integer(-1, 3)])
    options += draw.options(
        ["BLOCK", draw.one(1, 1, -1, "x")], ["NOACK"], ["GROUP", "a", "b"], probability=0.04
    )
    ids = [entry_id(draw, "$", "61-1", ">" if draw.chance(0.1) else 0) for _ in keys]
    return [*options, "STREAMS", *keys, *ids, *draw.maybe(0, probability=0.03)]
