"""The operations of a history as Redis commands. This does no I/O, so that the simulator can share it."""

from collections.abc import Generator
from typing import Any, Literal, get_args

from chaos.checkers import consumer_groups
from chaos.history import Outcome

STORED_PREFIX = "_redis/{db0}/"
"""Where database 0 lies among the store's keys."""
BLOCK_S = 0.2

type Command = tuple[str, ...]
type Calls = Generator[list[Command], Any, tuple[Outcome, Any]]
"""Yields pipelines for one connection, and is sent the last reply of each, in RESP2 with strings as text.
Returns the outcome and the result."""

Way = Literal["alone", "multi", "watch", "script", "large"]
"""How a command is sent. Each way takes another path through the node."""
WAYS: tuple[Way, ...] = get_args(Way)[:-1]
"""The cheap ways."""

_SCRIPT = "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"
LARGE_SCRIPT = f"""local tag = redis.call('INCR', 'ballast')
for number = 1, 15 do
    local found = tonumber(redis.call('GETRANGE', 'ballast' .. number, 0, 7)) or 0
    if found ~= tag - 1 then return redis.error_reply('a large command was applied in part') end
    redis.call('SET', 'ballast' .. number, string.format('%08d', tag))
    redis.call('SETRANGE', 'ballast' .. number, 2 ^ 20, 'x')
end
{_SCRIPT}"""
"""Also writes more than one log entry holds, after checking that the last such write is there whole."""
_CREATE_GROUP = """if redis.call('EXISTS', KEYS[1]) == 0 then
    redis.call('XGROUP', 'CREATE', KEYS[1], 'g', 0, 'MKSTREAM')
end"""


def outcome_of(error: str) -> Outcome | None:
    """What the text of an error says about a write. None if no valid command may get it."""
    if error.startswith(("TRYAGAIN", "OOM")) or "kvctl cluster upgrade" in error:
        return "refused"
    return "unknown" if error.startswith("ERR outcome unknown") else None


def calls_of(kind: str, key: str, argument: Any, way: Way = "alone") -> Calls:
    """The calls that perform an operation (`history.py`, `checkers/`). Only the last one changes anything."""
    if kind == "get":
        value = yield from _call(way, "GET", key)
        return "ok", None if value is None else {"value": value}
    if kind == "delete":
        return "ok", {"deleted": (yield from _call(way, "DEL", key))}
    if kind == "incr" and way == "watch":
        return "ok", {"value": (yield from _increment(key, argument["by"]))}
    if kind == "incr":
        return "ok", {"value": (yield from _call(way, "INCRBY", key, str(argument["by"])))}
    if kind == "put" and argument.get("if_absent"):
        is_set = yield from _call(way, "SETNX", key, argument["value"])
        return ("ok", {"created": True}) if is_set else ("conflict", None)
    if kind == "put":
        return "ok", {"created": (yield from _call(way, "GETSET", key, argument["value"])) is None}
    if kind == "push":
        return "ok", (yield from _call(way, "RPUSH", key, argument))
    if kind == "take":
        return "ok", (yield [("BLMOVE", key, f"{key}-taken", "LEFT", "RIGHT", str(BLOCK_S))])
    if kind in consumer_groups.KINDS:
        return "ok", (yield from _group_call(kind, key, argument, way))
    assert kind == "lists", kind
    return "ok", (yield _multi(("LRANGE", f"{key}-taken", "0", "-1"), ("LRANGE", key, "0", "-1")))


def _group_call(kind: str, key: str, argument: Any, way: Way) -> Generator[list[Command], Any, Any]:
    if kind == "create":
        return (yield [("EVAL", _CREATE_GROUP, "1", key)])
    if kind == "add":
        return (yield from _call(way, "XADD", key, "*", "value", argument))
    if kind == "ack":
        return (yield from _call(way, "XACK", key, "g", argument))
    if kind == "claim":
        return (yield from _call(way, "XAUTOCLAIM", key, "g", argument, "50", "0", "COUNT", "2", "JUSTID"))[1]
    if kind == "deliver":
        options = "COUNT", str(consumer_groups.DELIVERED_MAX), "BLOCK", str(int(BLOCK_S * 1000))
        read = "XREADGROUP", "GROUP", "g", argument, *options, "STREAMS", key, ">"
        found = (yield _multi(read))[0] if way == "multi" else (yield [read])
        return [id_ for id_, _ in found[0][1]] if found else []
    # A stream and its group are created together, and never deleted.
    if not (yield [("EXISTS", key)]):
        return [{}, "0-0", []]
    entries, [group], pending = yield _multi(
        ("XRANGE", key, "-", "+"), ("XINFO", "GROUPS", key), ("XPENDING", key, "g", "-", "+", "1000000")
    )
    last_id = group[group.index("last-delivered-id") + 1]
    return [{id_: fields[1] for id_, fields in entries}, last_id, [row[0] for row in pending]]


def _call(way: Way, name: str, key: str, *arguments: str) -> Generator[list[Command], Any, Any]:
    if way == "multi":
        return (yield _multi((name, key, *arguments)))[0]
    if way in ("script", "large"):
        return (yield [("EVAL", _SCRIPT if way == "script" else LARGE_SCRIPT, "1", key, name, *arguments)])
    return (yield [(name, key, *arguments)])


def _increment(key: str, by: int) -> Generator[list[Command], Any, int]:
    while True:
        value = int((yield [("WATCH", key), ("GET", key)]) or 0) + by
        if (yield _multi(("SET", key, str(value)))) is not None:
            return value


def _multi(*commands: Command) -> list[Command]:
    return [("MULTI",), *commands, ("EXEC",)]
