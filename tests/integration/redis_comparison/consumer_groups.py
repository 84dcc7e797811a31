"""Idle times are compared in steps of `TIME_STEP_S`, and only XCLAIM makes an entry that old."""

import re
import time

from tests.integration.redis_comparison.draws import TIME_STEP_S, generates
from tests.integration.redis_comparison.streams import entry_id

_STEP_MS = TIME_STEP_S * 1000
_RADIX_FIELDS = (b"radix-tree-keys", b"radix-tree-nodes")


def _group(draw):
    return [draw.key("stream"), draw.one("g", "g", "g", "g", "g", "g", "", "g\0", "g\0\1")]


def _consumer(draw):
    return draw.one("a", "a", "b", "b", "a\0", "", "worker-with-a-long-name-1", "worker-with-a-long-name-2")


def _likely_id(draw):
    return entry_id(draw, *[f"{draw.one(60, 61, 61)}-{draw.randint(0, 9)}"] * 9)


def _idle_min(draw):
    return draw.one(0, 0, 0, -1, _STEP_MS // 2, 5 * _STEP_MS // 2, "x" if draw.chance(0.2) else 0)


def _rounded(reply):
    """Rounds times, and leaves out what describes Redis' radix tree. It also leaves out a group's lag, which
    Redis only estimates: `tests/unit/ports/redis/engine/test_consumer_groups.py` checks the exact one."""
    kind, items = reply
    if kind == "-":
        # A handler does not see how its subcommand was spelled.
        return kind, re.sub(rb"for '\w+'\. Try", lambda found: found[0].lower(), items)
    if not isinstance(items, list):
        is_unix_time = kind == ":" and 10**12 < int(items) < 10**13
        return (kind, round((time.time() * 1000 - int(items)) / _STEP_MS)) if is_unix_time else reply
    rounded = [_rounded(item) for item in items]
    for at in range(1, len(items)):
        if items[at - 1][1] in (b"idle", *_RADIX_FIELDS) and items[at][0] == ":":
            rounded[at] = round(int(items[at][1]) / _STEP_MS)
    if ("$", b"lag") in rounded:
        # The name goes too, because a Lua table drops it where Redis' lag is null.
        at = rounded.index(("$", b"lag"))
        del rounded[at : at + 2]
    return kind, rounded


def _with_rounded_idle_times(reply):
    kind, rows = reply
    if kind != "*" or not rows or rows[0][0] != "*":
        return reply
    return [(id_, owner, round(int(idle[1]) / _STEP_MS), count) for _, (id_, owner, idle, count) in rows]


def _lower_case_name(reply):
    return (reply[0], reply[1].replace(b"ERR XREADGROUP", b"ERR xreadgroup")) if reply[0] == "-" else reply


@generates("xgroup|create", weight=4, normal=_rounded)
@generates("xgroup|setid", normal=_rounded)
def create(draw, name):
    makes = draw.maybe("MKSTREAM", probability=0.5 if name.endswith("create") else 0.03)
    options = draw.options(makes, makes) + draw.maybe("ENTRIESREAD", draw.one(-2, -1, 0, 1, 3, 50, "x"))
    return [*_group(draw), entry_id(draw, "$", "$", 0, 0, 0, 0), *options]


@generates("xgroup|destroy", weight=0.4)
@generates("xinfo|consumers", normal=_rounded)
def of_group(draw, name):
    return _group(draw)


@generates("xgroup|createconsumer", "xgroup|delconsumer", weight=0.7)
def of_consumer(draw, name):
    return [*_group(draw), _consumer(draw)]


@generates("xsetid", weight=0.7)
def xsetid(draw, name):
    options = draw.options(["ENTRIESADDED", draw.one(-1, 0, 3, 40, "x")], ["MAXDELETEDID", _likely_id(draw)])
    return [draw.key("stream"), _likely_id(draw), *options]


@generates("xreadgroup", weight=6, normal=_lower_case_name)
def xreadgroup(draw, name):
    keys = draw.some(lambda: draw.key("stream"), draw.one(1, 1, 2))
    options = draw.options(["GROUP", _group(draw)[1], _consumer(draw)], probability=0.98)
    options += draw.options(["COUNT", draw.integer(-1, 3)], probability=0.6)
    options += draw.options(["BLOCK", draw.one(1, 1, -1, "x")], ["NOACK"], probability=0.06)
    ids = [">" if draw.chance(0.7) else entry_id(draw, 0, 0, 0, "$") for _ in keys]
    return [*options, "STREAMS", *keys, *ids, *draw.maybe(0, probability=0.03)]


@generates("xack", weight=2)
def xack(draw, name):
    return [*_group(draw), *draw.some(lambda: _likely_id(draw))]


@generates("xclaim", weight=3)
def xclaim(draw, name):
    steps = draw.randint(1, 4) * _STEP_MS
    options = draw.options(
        ["FORCE"],
        ["JUSTID"],
        ["IDLE", draw.one(steps, steps, -steps, 2**62)],
        ["RETRYCOUNT", draw.one(-1, 0, 1, 5, 9, "x")],
    )
    time_ms = draw.one(int(time.time() * 1000) - steps, -5, 2**62)
    options += draw.options(["TIME", time_ms], ["LASTID", _likely_id(draw)], probability=0.1)
    return [*_group(draw), _consumer(draw), _idle_min(draw), *draw.some(lambda: _likely_id(draw)), *options]


@generates("xautoclaim", weight=2)
def xautoclaim(draw, name):
    options = draw.options(["COUNT", draw.integer(0, 3)], ["JUSTID"])
    start = entry_id(draw, 0, 0, "-", "-", "(60-0")
    return [*_group(draw), _consumer(draw), _idle_min(draw), start, *options]


@generates("xpending", weight=3, normal=_with_rounded_idle_times)
def xpending(draw, name):
    if draw.chance(0.3):
        return _group(draw)
    bounds = entry_id(draw, *"------", "(61-0"), entry_id(draw, *"++++++", "(61-3")
    idle, consumer = draw.maybe("IDLE", _idle_min(draw)), draw.maybe(_consumer(draw))
    return [*_group(draw), *idle, *bounds, draw.integer(-1, 9), *consumer]


@generates("xinfo|groups", weight=2, normal=_rounded)
def groups(draw, name):
    return [draw.key("stream")]


@generates("xinfo|stream", weight=2, normal=_rounded)
def stream(draw, name):
    return [
        draw.key("stream"),
        *draw.maybe("FULL", *draw.maybe("COUNT", draw.integer(-1, 3)), probability=0.6),
    ]
