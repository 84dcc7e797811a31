"""Seeds whose clients use the Redis port, and schedules that seeds rarely reach."""

from random import Random

import pytest

from tests.sim.__main__ import report, run_seed
from tests.sim.runs.scenario import FAULT_PHASE_S, SHORT_FAULT_PHASE_S
from tests.sim.runs.through_redis import ThroughRedis
from tests.sim.stages.redis_stages import NIL, RedisScript, bulk, multi
from tests.sim.stages.script import N1, N2, N3
from tests.sim.world.redis_link import Link


@pytest.mark.parametrize(
    ("seed", "fault_s"),
    [
        (2, 2.0),
        *(pytest.param(seed, SHORT_FAULT_PHASE_S, marks=pytest.mark.slow) for seed in (1, 3)),
        *(pytest.param(seed, FAULT_PHASE_S, marks=pytest.mark.sim_long) for seed in range(1, 101)),
    ],
)
def test_histories_of_the_redis_port_pass_the_checkers(seed, fault_s):
    outcome = run_seed(seed, fault_s, kind=ThroughRedis)
    assert not outcome.failures, report(outcome, fault_s) + " --redis"
    assert outcome.counts["redis_get_ok"] > 10, "hardly anything was read"


def slow_once(script: RedisScript, answer_number: int, delay_s: float) -> None:
    delays = iter([0.0] * (answer_number - 1) + [delay_s])
    script.cluster.lua_delay_s = lambda: next(delays, 0.0)


def eval_of(source: str) -> list[bytes]:
    return [b"EVAL", source.encode(), b"0"]


def test_a_slow_script_does_not_bring_back_a_key_that_has_expired() -> None:
    script = RedisScript(redis={"script_ms_max": 5000})
    script.say(N1, "SET a 1 PX 300")
    slow_once(script, 2, 2.0)
    persist = script.begin(N2, eval_of("return redis.call('PERSIST', 'a')"))
    script.run_until(lambda: not script.kinds(), 1.9, "the key expires")
    assert script.say(N3, "GET a") == NIL
    assert (script.replies(persist), script.say(N3, "GET a")) == ([b":0\r\n"], NIL), "wrong: it is back"


def test_a_script_of_an_earlier_term_runs_again_and_sees_what_came_between() -> None:
    """No guard covers a scan, so only the term shows that a key was added."""
    script = RedisScript(redis={"script_ms_max": 20_000}, timeouts={"request_s": 20})
    source = "return redis.call('INCRBY', 'count', #redis.call('KEYS', 'new*') + 1)"
    script.say(N1, [b"SCRIPT", b"LOAD", source.encode()])
    slow_once(script, 2, 10.0)
    script.hold(lambda source, _, message: source == N1 and type(message).__name__ == "ForwardRedis")
    counting = script.begin(N1, eval_of(source))
    script.run(0.1)
    script.lead(N2)
    assert script.replies(script.begin(N2, "SET new 1", "EXISTS count")) == [b"+OK\r\n", b":0\r\n"]
    script.lead(N1)
    script.mend()
    script.run(11.0)
    assert script.say(N3, "GET count") == bulk("2"), "wrong: the script missed a key that was set before it"
    assert script.replies(counting) == [b":2\r\n"]


@pytest.mark.slow
def test_a_script_that_only_reads_gets_no_old_value_from_a_deposed_leader() -> None:
    script = RedisScript()
    get = eval_of("return redis.call('GET', 'a')")
    script.replies(script.begin(N1, "SET a old", get))
    deposed = script.process(N1).runtime
    script.part(N1)
    deposed.paused_until = script.world.now + 100
    assert script.say(N2, "SET a new") == b"+OK\r\n"
    deposed.wake()
    assert script.say(N1, get) != bulk("old"), "wrong: the value was replaced before"


def test_a_connection_that_is_closed_while_it_waits_takes_no_element() -> None:
    script = RedisScript()
    link = Link(script.process(N2), Random(1), pytest.fail)
    link.send(("BRPOP", "q", 0))
    script.run(0.1)
    link.close()
    script.run(0.1)
    assert script.replies(script.begin(N3, "LPUSH q task", "LLEN q")) == [b":1\r\n"] * 2, "wrong: it is lost"


def test_a_write_that_commits_after_its_timeout_was_not_reported_as_refused() -> None:
    script = RedisScript()
    script.kill(N2, N3)
    reply = script.say(N1, "INCR n")
    script.restart(N2)
    assert script.say(N1, "GET n") == bulk("1")
    assert reply.startswith(b"-ERR outcome unknown"), "wrong: it has happened"


def test_a_script_that_loops_writes_nothing_and_delays_its_shard_by_its_limit() -> None:
    script = RedisScript()
    slow_once(script, 2, 1e6)
    began = script.world.now
    looping = script.begin(N2, eval_of("redis.call('SET', 'a', 1)"))
    script.run(0.2)
    assert script.say(N3, "GET a") == NIL
    assert script.world.now - began < 0.3, "a read does not wait"
    assert script.say(N3, eval_of("return redis.call('INCR', 'a')")) == b":1\r\n", "wrong: its write is kept"
    assert 1.0 < script.world.now - began < 1.2
    assert b"longer than redis.script_ms_max" in script.replies(looping)[0]


@pytest.mark.slow
def test_scripts_serve_every_node_and_database_until_they_are_flushed() -> None:
    script = RedisScript()
    script.split(4)
    script.wait_for_splits(4)
    sha = script.say(N1, [b"SCRIPT", b"LOAD", b"return redis.call('INCR', 'n')"], 7)[5:45].decode()
    for database in range(16):
        assert script.say(N2, f"EVALSHA {sha} 0", database) == b":1\r\n"
    steps = (f"EVALSHA {sha} 0", "SCRIPT FLUSH", f"EVALSHA {sha} 0")
    assert [each[:9] for each in script.replies(script.begin(N3, *steps, database=3))][::2] == [
        b":2\r\n",
        b"-NOSCRIPT",
    ]
    for database in range(16):
        assert script.say(N2, f"EVALSHA {sha} 0", database).startswith(b"-NOSCRIPT")
    script.say(N1, eval_of("return redis.call('INCR', 'n')"), 9)
    assert script.say(N2, f"EVALSHA {sha} 0", 0) == b":2\r\n"


def test_a_script_ends_at_its_failed_call_each_time_it_runs() -> None:
    script = RedisScript()
    failing = eval_of("redis.call('INCR', 'n')\nredis.call('LPOP', 'n')\nredis.call('DEL', 'n')")
    first, second = script.say(N1, failing), script.say(N1, failing)
    assert first.endswith(b"on @user_script:2.\r\n")
    assert (second, script.say(N1, "GET n")) == (first, b"$1\r\n2\r\n"), "wrong: the second run differs"


def test_a_multi_carries_each_source_once() -> None:
    script = RedisScript(redis={"write_bytes_max": 200_000})
    sha = script.say(N1, [b"SCRIPT", b"LOAD", b"return redis.call('INCR', 'n')" + b" " * 100_000])[5:45]
    calls = multi(*[f"EVALSHA {sha.decode().upper()} 0"] * 200, f"EVALSHA {'0' * 40} 0")
    counts = b"".join(b":%d\r\n" % count for count in range(1, 201))
    assert script.say(N2, calls, 1).startswith(b"*201\r\n" + counts + b"-NOSCRIPT")
