"""A script whose opening calls run ahead of Lua does the same as one that Lua runs alone."""

from random import Random

import pytest

from kvstore.ports.redis.engine import opening_calls
from kvstore.ports.redis.engine.execution import run_command
from kvstore.ports.redis.engine.lua_messages import Finished, Invalid, RedisCall, Run
from kvstore.ports.redis.service import head_start
from tests.support.replayed_lua import Replayed, run
from tests.unit.ports.redis.engine.memory import MemoryRedis, as_words

INCR = "redis.call('INCR', 'n')"
OPENINGS = {
    "local n = redis.call('INCR', KEYS[1]) redis.call('PEXPIRE', KEYS[1], 60000) return n": 2,
    'if redis.call("get",KEYS[1]) == ARGV[1] then return redis.call("del",KEYS[1]) end': 1,
    "local k = KEYS[1]; local m = tonumber(ARGV[1]) local n = tonumber(redis.call('GET', k) or 0)": 1,
    f"#!lua\n-- {INCR}\r--[[\n{INCR}]] if (not {INCR}) then {INCR} end": 1,
    "local k = 'a' local k = ARGV[1] return redis.pcall('MSET', k, -12, ',)--\"', '')": 1,
    f"local k = 'a' local k = {INCR} redis.call('INCR', k)": 1,
    f"local k = {INCR} or {INCR}": 1,
    f"local k = {INCR}.field {INCR}": 1,
    f"{INCR} redis.call('GET', KEYS[2]) {INCR}": 1,
    f"{INCR} redis.log(1, 'x') {INCR}": 1,
    f"{INCR} redis.setresp(3) return redis.call('HGETALL', 'h')": 1,
    f"{INCR}\nredis.call('LPOP', 'n')\n{INCR}": 2,
    f"redis.pcall('NOPE') {INCR}": 1,
    f"--[=[ ]]\n{INCR} ]=]": 0,
    f"--[[\n{INCR} {' ' * 5000} ]]": 0,
    f"local k = [[ {INCR} ]]": 0,
    f"local redis = 'a' {INCR}": 0,
    f"local redis = {{call = type}} {INCR}": 0,
    f"local tonumber = 1 local k = tonumber(1) {INCR}": 0,
    "local KEYS = 'a' redis.call('INCR', KEYS[1])": 0,
    "local ARGV = 'a' redis.call('INCR', ARGV[1])": 0,
    "local k = KEYS[1] .. 'x' redis.call('INCR', k)": 0,
    "local k = tonumber(ARGV[1]) redis.call('INCR', k)": 0,
    "local k = not 'a' redis.call('INCR', k)": 0,
    f"local k = missing {INCR}": 0,
    f"local k = tonumber(ARGV[1], 99) {INCR}": 0,
    f"local k = function() {INCR} end": 0,
    f"if ARGV[2] then {INCR} end": 0,
    f"not{INCR}": 0,
    "pcall(redis.call, 'INCR', 'n')": 0,
    f"{INCR} end": 0,
    f"redis.call('SET', 'a', {INCR})": 0,
    **{f"redis.call('SET', 'a', {text})": 0 for text in ("007", "1e2", "1.0", "0x10", "9" * 18, r"'\n'")},
}
"""Maps scripts to the number of their calls that need no round trip."""


class Counted(Replayed):
    trip_count = 0

    def answer(self, request):
        self.trip_count += 1
        return super().answer(request)


def evaluate(lua, source, argument="07"):
    """Runs the script on an empty database, and returns all that it shows."""
    redis, lua.trip_count = MemoryRedis(), 0
    reply = run(run_command(redis.database, as_words(["EVAL", source, 1, "key", argument])), lua)
    return reply, dict(redis.records.rows), list(lua.logged)


def saved_trips(lua, source, *argument):
    """Compares a script's first run, which has no head start, with its second."""
    alone, trip_count = evaluate(lua, source, *argument), lua.trip_count
    assert evaluate(lua, source, *argument) == alone, f"wrong: {source}"
    return trip_count - lua.trip_count


def test_only_the_calls_that_are_certain_run_ahead():
    lua = Counted()
    assert {source: saved_trips(lua, source) for source in OPENINGS} == OPENINGS


@pytest.mark.parametrize("count", [100, pytest.param(4000, marks=pytest.mark.slow)])
def test_spliced_scripts_do_the_same_with_a_head_start(count):
    rng, lua, saved_count = Random(count), Counted(), 0
    for number in range(count):
        words = " ".join(rng.choices([*OPENINGS, *[INCR] * 20], k=3)).split(" ")
        at = rng.randrange(len(words))
        words[at : at + rng.randrange(2)] = [rng.choice(["", "\n", ";", "--", "or", "..", ",", "return"])]
        saved_count += saved_trips(lua, f"{' '.join(words)} -- {number}")
    assert saved_count > count / 10


def test_large_commands_and_the_calls_after_large_replies_are_left_to_lua():
    assert saved_trips(Counted(), f"{INCR} redis.call('SET', 'a', ARGV[1])", "x" * 70_000) == 1
    assert saved_trips(Counted(), f"redis.call('ECHO', ARGV[1]) {INCR}", "x" * 40_000) == 1


@pytest.mark.parametrize("source", [INCR, "return 1"])
def test_a_command_that_the_script_does_not_call_is_undone(monkeypatch, source):
    monkeypatch.setattr(opening_calls, "find", lambda _: [[b"INCR", b"other"]])
    lua = Counted()
    evaluate(lua, source)
    reply, rows, _ = evaluate(lua, source)
    assert reply.endswith(b"a command that the script did not call; nothing was written\r\n")
    assert rows == {}


def test_neither_an_invalid_nor_an_abandoned_script_leaves_calls_to_run():
    ask = Replayed().head_start.ask
    for source, kind in [(f"{INCR} end", Invalid), (INCR, RedisCall), ("return 1", Finished)] * 2:
        assert isinstance(ask(Run(source.encode(), [], [], 2, 0)).result(), kind)


@pytest.mark.parametrize(("bound", "value"), [("_KNOWN_SCRIPTS_MAX", 1), ("_KNOWN_BYTES_MAX", len(INCR))])
def test_scripts_are_forgotten_at_the_bounds(monkeypatch, bound, value):
    monkeypatch.setattr(head_start, bound, value)
    lua, trip_counts = Counted(), []
    for source in (INCR, INCR, "return 1", INCR):
        evaluate(lua, source)
        trip_counts.append(lua.trip_count)
    assert trip_counts == [2, 1, 1, 2]
