"""A Redis command has limits on its time and its memory, and its work ends with its client."""

import gc
import tracemalloc
from unittest.mock import patch

import msgspec
import pytest

from kvstore.base.runtime.promises import sleep
from kvstore.node import settings_of
from kvstore.ports.redis.engine.outcomes import PAUSE
from kvstore.ports.redis.engine.table import COMMANDS
from kvstore.ports.redis.service import scripts
from kvstore.ports.redis.service.execution.overlay import Overlay
from kvstore.ports.redis.service.routing import READ_S_MAX
from kvstore.ports.redis.service.wire import Pipeline
from tests.sim.stages.redis_stages import NIL, NO_ARRAY, OK, RedisScript, bulk, multi
from tests.sim.stages.script import N1, N2, N3

MIB = 1 << 20
DEFAULTS = {}
SLOW_SCRIPT = [b"EVAL", b"redis.call('SET', 'a', 1) redis.pcall('SUNION', 's')", b"0"]


@pytest.fixture
def script(request):
    script = RedisScript(redis=getattr(request, "param", DEFAULTS))
    yield script
    assert not script.exits


@pytest.fixture
def slices(script):
    """SUNION never ends. This lists the times of its slices, each of which takes 50 ms."""
    times = []

    def endless(database, arguments):
        while True:
            times.append(script.world.now)
            yield PAUSE

    for name in (N1, N2, N3):
        backend = script.process(name).api.service.backend
        backend.turns.next = lambda runtime=backend.runtime: sleep(runtime, 0.05)
    with patch.dict(COMMANDS, {b"sunion": msgspec.structs.replace(COMMANDS[b"sunion"], handler=endless)}):
        yield times


@pytest.mark.slow
@pytest.mark.parametrize("name", [N1, N2])
@pytest.mark.parametrize(
    ("script", "step", "limit", "limit_s"),
    [
        (DEFAULTS, multi("SET a 1", "SUNION s"), b"timeouts.request_s", 5),
        (DEFAULTS, SLOW_SCRIPT, b"timeouts.request_s", 5),
        ({"script_ms_max": 1000}, SLOW_SCRIPT, b"redis.script_ms_max", 1),
    ],
    indirect=["script"],
)
def test_a_write_is_stopped_inside_a_command_and_undone(script, slices, name, step, limit, limit_s) -> None:
    reply = script.say(name, step)
    assert (reply[:4], limit in reply, reply.endswith(b"nothing was written\r\n")) == (b"-ERR", True, True)
    assert 0.8 * limit_s < slices[-1] - slices[0] < 1.1 * limit_s
    assert script.replies(script.begin(N3, "GET a", [b"EVAL", b"return 1", b"0"])) == [NIL, b":1\r\n"]


@pytest.mark.slow
def test_clients_behind_a_long_script_are_answered_late_and_the_log_warns_once(script, slices) -> None:
    with patch.object(scripts.log, "warning") as warning:
        for count in (1, 2):
            slow = script.begin(N2, SLOW_SCRIPT)
            script.run(0.5)
            behind = script.begin(N3, "INCR a")
            assert script.say(N3, "EXISTS a") == b":%d\r\n" % (count - 1)
            assert not behind.is_done
            assert script.replies(behind) == [b":%d\r\n" % count]
            assert b"timeouts.request_s" in script.replies(slow)[0]
    [call] = warning.call_args_list
    assert "timeouts.request_s" in call.args[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "count", "each_s", "expected"),
    [
        (DEFAULTS, 6, 0.3, b"*7"),
        (DEFAULTS, 200, 0.03, b"timeouts.request_s"),
        (DEFAULTS, 30, 0.3, b"-ERR"),
        ({"script_ms_max": 1000}, 6, 0.3, b"script_ms_max"),
    ],
    indirect=["script"],
)
def test_the_scripts_of_a_multi_share_only_a_limit_that_is_set(script, count, each_s, expected) -> None:
    script.cluster.lua_delay_s = lambda: each_s
    assert expected in script.say(N1, multi("SET a 1", *["EVAL return(1) 0"] * count))
    script.run(5)
    assert script.say(N1, "EXISTS a") == b":%d\r\n" % (expected == b"*7")


def test_a_script_may_select_only_its_own_database(script) -> None:
    select = "EVAL return(redis.call('select',ARGV[1])) 0"
    assert script.say(N1, f"{select} 0") == b"+OK\r\n"
    assert b"not allowed from script" in script.say(N1, f"{select} 1")


def test_the_stretches_that_a_script_computes_add_up(script) -> None:
    script.cluster.lua_delay_s = lambda: 0.3
    assert script.say(N1, [b"EVAL", b"redis.call('PING') redis.call('PING') return 1", b"0"]) == b":1\r\n"
    with patch.object(scripts.log, "warning") as warning:
        reply = script.say(N1, [b"EVAL", b"for i = 1, 3 do redis.call('PING') end", b"0"])
    assert b"longer than redis.script_ms_max, 1000 ms" in reply
    assert "redis.script_ms_max" in warning.call_args.args[-1]


@pytest.mark.slow
@pytest.mark.parametrize(("is_half_closed", "limit_s"), [(False, READ_S_MAX), (True, 5)])
def test_a_read_is_stopped_at_its_limit(script, slices, is_half_closed, limit_s) -> None:
    read = script.begin(N2, "SUNION s")
    if is_half_closed:
        read.end_wait(True)
    assert b"limit of %g s" % limit_s in script.replies(read, 1.2 * limit_s)[0]


@pytest.mark.slow
@pytest.mark.parametrize(("step", "grace_s"), [("SUNION s", 0.4), (multi("SET a 1", "SUNION s"), 1.2)])
def test_work_ends_when_its_client_has_left(script, slices, step, grace_s) -> None:
    left = script.begin(N2, step)
    script.run(0.3)
    left.end_wait(False)
    script.run(3.0)
    assert 0 < slices[-1] - slices[0] < grace_s
    assert (left.replies, script.say(N3, "GET a")) == ([], NIL)


@pytest.mark.slow
def test_a_client_that_leaves_takes_no_other_read_and_no_short_write_with_it(script, slices) -> None:
    left, other, write = script.begin(N2, "SUNION s"), script.begin(N2, "GET b"), script.begin(N3, "SET a 1")
    script.run(0.0002)
    write.end_wait(False)
    script.run(0.3)
    left.end_wait(False)
    assert (script.replies(other, 1.0), script.say(N1, "GET a")) == ([NIL], bulk("1"))


@pytest.mark.slow
def test_commands_leave_nothing_large_to_the_collector(script, slices) -> None:
    def alive_count() -> int:
        return sum(isinstance(each, Overlay | Pipeline) for each in gc.get_objects())

    gc.collect()
    gc.disable()
    try:
        before = alive_count()
        for name in (N1, N2):
            script.begin(name, "BLPOP q 0")
            for step in ("RPUSH q a", "GET a", "NOPE", "SETRANGE a 9000000 x", multi("SET a 1", "SUNION s")):
                script.say(name, step)
            for step in ("SET a 1", "GET a", "MGET a b", "SETRANGE a 2000000 x", multi("INCR a"), "DEL a b"):
                script.say(name, step, database=16)
            for step in ([b"EVAL", b"redis.call('SET', 'a', 1)", b"0"], "PUBLISH c m", "FLUSHDB"):
                script.say(name, step)
        script.run(6.0)
        assert alive_count() == before
    finally:
        gc.enable()


@pytest.mark.slow
def test_the_resent_copies_of_a_slow_write_do_not_pile_up_at_the_leader() -> None:
    script, value = RedisScript(timeouts={"request_s": 60.0}), b"x" * 100_000
    backend = script.process(N1).api.service.backend
    with patch.object(backend.turns, "next", lambda: sleep(backend.runtime, 40.0)):
        script.say(N2, "SET first 1")
        slow = script.begin(N2, [b"APPEND", b"a", value])
        script.run(35.0)
    assert len(value) < backend.router.budget.used_bytes < 5 * len(value)
    assert script.replies(slow, 10.0) == [script.say(N3, "STRLEN a")] == [b":100000\r\n"]
    assert not backend.router.budget.used_bytes


@pytest.mark.slow
def test_only_the_last_value_of_a_record_is_held_and_counted(script) -> None:
    script.say(N1, f"SETRANGE a {MIB} x")
    tracemalloc.start()
    reply = script.say(N1, multi(*["SETRANGE a 0 y", "RENAME a b", "RENAME b a"] * 60))
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert reply == b"*180\r\n" + (b":%d\r\n" % (MIB + 1) + 2 * OK) * 60
    assert peak_bytes < 40 * MIB


def test_a_multi_is_undone_to_the_first_value_and_a_command_in_it_to_the_last(script) -> None:
    script.replies(script.begin(N1, "RPUSH q a", "SET text x"))
    pushes = ["RPUSH q b", "RPUSH q c", "LMOVE q text LEFT LEFT", "DEL text", "SET text y"]
    assert script.say(N1, multi(*pushes, f"SADD s {'m' * 20_000}")).endswith(b"nothing was written\r\n")
    assert (script.say(N1, "LLEN q"), script.say(N1, "GET text")) == (b":1\r\n", bulk("x"))
    script.say(N1, multi(*pushes))
    assert script.say(N1, "LRANGE q 0 -1") == b"*3\r\n" + bulk("a") + bulk("b") + bulk("c")


@pytest.mark.parametrize("script", [{"command_bytes_max": 10_000}], indirect=True)
def test_a_script_is_stopped_as_soon_as_the_keys_that_it_has_read_are_too_large(script) -> None:
    source = b"for n = 1, 1e9 do redis.call('EXISTS', string.rep('k', 1000) .. n) end"
    assert b"keys, writes and reply together" in script.say(N1, [b"EVAL", source, b"0"])


@pytest.mark.slow
def test_a_key_that_is_overdue_at_watch_is_no_change(script) -> None:
    with patch.object(script.process(N1).node.keys.expiry, "sweep"):
        for database in (0, 16):
            script.say(N1, "SET w 1 PX 10", database)
            script.run(0.1)
            revision = script.watch(N2, database=database)
            assert script.say(N2, multi("INCR n", w=revision), database) == b"*1\r\n:1\r\n"


@pytest.mark.slow
def test_exec_sees_an_ordinary_key_that_came_and_went_in_one_pipeline(script) -> None:
    revision = script.watch(N2, database=16)
    assert script.replies(script.begin(N3, "SET w 1", "DEL w", database=16)) == [OK, b":1\r\n"]
    assert script.say(N2, multi("INCR n", w=revision), 16) == NO_ARRAY


@pytest.mark.slow
def test_an_entry_may_be_larger_than_any_request(script):
    """The entry of this command holds a new value and the old one, 10 MiB together."""
    value = "v" * 5 * MIB
    assert script.say(N1, f"SET k {value}") == OK
    assert script.say(N2, f"SET k {value} GET") == bulk(value)


def test_a_write_that_fits_into_no_entry_is_refused_and_stops_no_node():
    with patch.object(settings_of, "ENTRY_BYTES_MAX", 50_000):
        script = RedisScript()
    assert b"a log entry of more than 50000 bytes" in script.say(N1, "SET k " + "v" * 60_000)
    assert script.say(N1, "GET k") == NIL
    assert not script.exits
