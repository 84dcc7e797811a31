"""Blocking Redis commands wait at the leader, in order, and lose no element."""

import math
from collections.abc import Callable
from itertools import permutations
from unittest.mock import patch

import pytest

from kvstore.ports.redis.service.leader.confirmations import CONFIRM_S_MAX
from kvstore.store import commands
from kvstore.store.restore.ops import BeginRestore, EndRestore
from kvstore.types import ShardId
from kvstore.wire import peer
from tests.sim.stages import split_stages
from tests.sim.stages.redis_stages import NO_ARRAY, RedisScript, Step, bulk, multi, popped
from tests.sim.stages.script import N1, N2, N3
from tests.sim.world.slices import single_steps


@pytest.fixture
def script():
    script = RedisScript()
    yield script
    assert not script.exits
    script.check()


def lose_replies_for(script, name):
    """The leader can still ask whether a client is there."""
    return script.hold(
        lambda _, target, message: (
            target == name and isinstance(message, peer.ForwardReply) and b"\r\n" in message.payload
        )
    )


@pytest.mark.slow
def test_waiters_are_served_in_order_before_the_next_command_and_cost_no_entry(script) -> None:
    before = script.machine().applied
    waiters = [script.block(name, "BLPOP other q 0") for name in (N2, N1, N3, N2)]
    script.run(12.0)
    assert script.machine().applied == before
    assert script.replies(script.begin(N3, "RPUSH q a b c", "LLEN q")) == [b":3\r\n", b":0\r\n"]
    script.run(0.1)
    assert [each.replies for each in waiters] == [[popped("q", element)] for element in "abc"] + [[]]


@pytest.mark.slow
@pytest.mark.parametrize("name", [N1, N2])
@pytest.mark.parametrize("timeout_s", [0.01, 7.0])
def test_a_wait_ends_at_its_timeout(script, name, timeout_s) -> None:
    before, began = script.machine().applied, script.world.now
    assert script.say(name, f"BRPOP q {timeout_s}") == NO_ARRAY
    assert timeout_s * 0.9 <= script.world.now - began < timeout_s * 1.1 + 0.05
    assert script.machine().applied == before


@pytest.mark.slow
def test_a_wait_outlasts_sessions_and_holds_up_no_other_write() -> None:
    script = RedisScript(sessions={"lifetime_s": 8, "window": 2})
    waiter = script.block(N2, "BRPOP q 0")
    for _ in range(10):
        script.say(N2, "INCR n")
        script.run(2.0)
    script.say(N3, "LPUSH q task")
    assert script.replies(waiter) == [popped("q", "task")]


def test_a_served_waiter_wakes_the_next_and_a_key_of_another_kind_wakes_none(script) -> None:
    last, mover = script.block(N2, "BRPOP done 0"), script.block(N3, "BRPOPLPUSH q done 0")
    script.replies(script.begin(N1, "SET q string", "DEL q", "LPUSH q task"))
    assert (script.replies(mover), script.replies(last)) == ([bulk("task")], [popped("done", "task")])


@pytest.mark.slow
@pytest.mark.parametrize("name", [N1, N2])
@pytest.mark.parametrize("wants_reply", [False, True])
@pytest.mark.parametrize("after_s", [0.0, 0.0005, 0.003, 0.1])
def test_a_wait_that_was_ended_takes_no_element(script, name, wants_reply, after_s) -> None:
    waiter = script.begin(name, "BRPOP q 0")
    script.run(after_s)
    waiter.end_wait(wants_reply)
    script.run(0.05)
    assert script.replies(script.begin(N3, "LPUSH q task", "LLEN q")) == [b":1\r\n"] * 2
    assert waiter.replies == [NO_ARRAY] * wants_reply


def test_the_waiter_of_a_dead_node_takes_no_element(script) -> None:
    script.block(N2, "BRPOP q 0")
    alive = script.block(N3, "BRPOP q 0")
    script.kill(N2)
    script.say(N1, "LPUSH q task")
    assert script.replies(alive) == [popped("q", "task")]


@pytest.mark.slow
@pytest.mark.parametrize("frozen_s", [0.1, 1.0, 6.5, 9.0])
@pytest.mark.parametrize("wants_reply", [False, True])
def test_a_client_that_leaves_a_frozen_node_takes_no_element(script, frozen_s, wants_reply) -> None:
    waiter, runtime = script.block(N2, "BRPOP q 0"), script.process(N2).runtime
    runtime.paused_until = script.world.now + frozen_s
    runtime.call_soon(waiter.end_wait, wants_reply)
    script.say(N1, "LPUSH q task")
    script.run(frozen_s + 3.0)
    assert (script.say(N3, "LLEN q"), waiter.replies) == (b":1\r\n", [NO_ARRAY] * wants_reply)


@pytest.mark.slow
def test_the_waiters_of_a_frozen_node_delay_others_once_and_are_served_later(script) -> None:
    frozen = [script.block(N2, "BLPOP q 0") for _ in range(5)]
    alive = script.block(N3, "BLPOP q 0")
    began = script.world.now
    script.process(N2).runtime.paused_until = began + 1.0
    script.say(N1, "RPUSH q a b c")
    assert script.replies(alive) == [popped("q", "a")]
    assert script.world.now - began < 2 * CONFIRM_S_MAX
    script.run(1.5)
    assert [each.replies for each in frozen] == [[popped("q", "b")], [popped("q", "c")], [], [], []]


def test_a_waiter_behind_a_slow_link_is_served(script) -> None:
    waiter = script.block(N2, "BLPOP q 0")
    script.network.delays = {(N1, N2): CONFIRM_S_MAX, (N2, N1): CONFIRM_S_MAX}
    script.say(N1, "RPUSH q a")
    assert script.replies(waiter, 2.0) == [popped("q", "a")]


def round_trips_for_40_jobs(wait: str, push: Callable[[int], Step], trip_s: float = 0.12) -> float:
    """The workers are at the followers. The first job comes early, and so has a batch to itself."""
    script = RedisScript()
    script.say(N1, "EVAL return 0")  # starts Lua
    workers = [script.begin((N2, N3)[number % 2], wait.format(number)) for number in range(40)]
    script.run(0.1)
    script.network.delays = dict.fromkeys(permutations((N1, N2, N3), 2), trip_s / 2)
    began, pushes = script.world.now, []
    for number in range(40):
        pushes.append(script.begin(N1, push(number)))
        script.run(0.0005)
    script.run_until(lambda: all(each.is_done for each in pushes + workers), 4.0, "too many round trips")
    assert not any(each.replies[0].startswith(b"-") for each in pushes)
    assert len({each.replies[0] for each in workers}) == 40
    return (script.world.now - began) / trip_s


@pytest.mark.slow
def test_one_round_trip_confirms_the_waiters_of_a_batch() -> None:
    assert round_trips_for_40_jobs("BLPOP q 0", "RPUSH q {}".format) < 5, "too many round trips"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wait", "push"),
    [
        ("BLPOP q{} 0", "RPUSH q{} job".format),
        ("BRPOP q0 q1 0", lambda number: multi("INCR n", f"LPUSH q{number % 2} {number}")),
        ("BZPOPMIN q 0", "ZADD q 1 {}".format),
        ("BLPOP q 0", "EVAL redis.call('RPUSH',KEYS[1],ARGV[1]) 1 q {}".format),
    ],
)
def test_one_round_trip_confirms_the_waiters_of_other_keys_and_commands(wait, push) -> None:
    assert round_trips_for_40_jobs(wait, push) < 5


@pytest.mark.slow
def test_waiters_too_far_away_to_be_waited_for_are_served_together() -> None:
    assert round_trips_for_40_jobs("BLPOP q 0", "RPUSH q {}".format, 1.5 * CONFIRM_S_MAX) < 6


def test_only_as_many_waiters_are_confirmed_as_there_are_jobs(script) -> None:
    waiters, resent = [script.block(N2, "BLPOP q 0") for _ in range(10)], []
    script.hold(lambda *link: resent.append(isinstance(link[2], peer.ForwardRedis)))
    script.begin(N1, "EVAL return 1 q", database=16)
    script.replies(script.begin(N1, "RPUSH q a b c", "RPUSH", "ZADD q", "LMOVE q", "EVAL"))
    assert (script.replies(waiters[2]), sum(resent)) == ([popped("q", "c")], 3)


def test_only_writes_of_other_keys_pass_a_crowd_of_woken_commands() -> None:
    script = RedisScript()
    held = {
        "RPOP q": b"$-1\r\n",
        "RPUSH taken last": b":41\r\n",
        "SORT none BY nosort STORE sorted": b":0\r\n",
        "EVAL return(redis.call('llen','q')) 1 other": b":0\r\n",
        "PUBLISH news done": b":0\r\n",
    }
    waiters = [script.block(N1, "BLMOVE q taken LEFT RIGHT 0") for _ in range(40)]
    with patch("kvstore.ports.redis.service.leader.group_commit.REQUESTS_MAX", 2):
        script.say(N1, "RPUSH q " + " ".join(map(str, range(40))))
        behind = []
        for command in (*held, multi("RPOP q")):
            behind.append(script.begin(N1, command))
            script.run(0.001)
        assert script.say(N1, "INCR other") == b":1\r\n"
        assert not any(each.is_done for each in (waiters[-1], *behind)), "answered too early"
        assert [script.replies(each)[0] for each in behind] == [*held.values(), b"*1\r\n$-1\r\n"]
    assert [each.replies for each in waiters] == [[bulk(str(number))] for number in range(40)]
    script.check()


def test_a_leader_that_returns_at_once_pops_nothing_for_a_client_that_has_left(script) -> None:
    script.block(N1, "BLPOP other 0")
    waiter = script.block(N3, "BLPOP q 0")
    with single_steps(lambda: 1.0):
        script.lead(N2)
        script.run(0.1)
        script.lead(N1)
        waiter.end_wait(False)
        script.run(0.1)
        script.say(N1, "RPUSH q a")
        script.run(3)
    assert script.say(N1, "LLEN q") == b":1\r\n"


def test_the_keys_of_a_wait_are_bounded(script) -> None:
    with patch("kvstore.ports.redis.service.execution.executor.WAITED_KEYS_MAX", 2):
        assert b"the limit is 2" in script.say(N2, "BLPOP a b c 0")


def test_the_memory_of_waiters_is_bounded_and_comes_back(script) -> None:
    with patch("kvstore.ports.redis.service.leader.pending.WAITERS_BYTES_MAX", 2000):
        first = script.block(N2, "BLPOP a b 0")
        assert script.say(N2, "BLPOP c 0").startswith(b"-TRYAGAIN the commands that wait")
        first.end_wait(False)
        script.block(N2, "BLPOP c 0")


@pytest.mark.slow
def test_a_waiter_whose_node_has_fallen_silent_is_forgotten(script) -> None:
    script.block(N2, "BRPOP q 0")
    script.part(N2)
    script.run(8.0)
    assert script.replies(script.begin(N3, "LPUSH q task", "LLEN q")) == [b":1\r\n"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("leader_dies", [False, True])
def test_a_pop_whose_answer_is_lost_keeps_its_element(script, leader_dies) -> None:
    waiter = script.block(N2, "BRPOP q 0")
    lost = lose_replies_for(script, N2)
    element = "x" * 50_000
    script.say(N1, f"LPUSH q {element} second")
    script.run(0.3)
    assert lost
    assert not waiter.is_done
    if leader_dies:
        script.kill(N1)
    script.mend()
    assert script.replies(waiter) == [popped("q", element)]
    assert script.say(N3, "LLEN q") == b":1\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("change", ["kill", "transfer", "part", "split"])
def test_waiters_move_to_the_next_leader_in_their_order_with_the_time_that_is_left(script, change) -> None:
    began = script.world.now
    timed = script.block(N2, "BLPOP idle 30")
    waiters = [script.block(name, "BLPOP q 0") for name in (N3, N2, N3)]
    if change == "split":
        script.split(2)
    else:
        {"kill": script.kill, "transfer": lambda _: script.lead(N2), "part": script.part}[change](N1)
    script.run(4.0)
    script.say(N2, "RPUSH q a b c")
    assert [script.replies(each) for each in waiters] == [[popped("q", element)] for element in "abc"]
    assert script.replies(timed, 40.0) == [NO_ARRAY]
    assert 27 < script.world.now - began < 33


@pytest.mark.slow
@pytest.mark.parametrize("kind", [peer.ForwardRedis, peer.ForwardReply])
@pytest.mark.parametrize("after_s", [0.0, 1.0])
def test_a_wait_outlasts_a_lost_message(script, kind, after_s) -> None:
    waiter = script.begin(N2, "BRPOP q 0")
    script.run(after_s)
    lost = script.hold(lambda *link: isinstance(link[2], kind) and N2 in link[:2])
    script.run_until(lambda: bool(lost), 6.0, "a message is lost")
    script.mend()
    script.run(20.0)
    script.say(N3, "LPUSH q task")
    assert script.replies(waiter) == [popped("q", "task")]


@pytest.mark.slow
def test_a_push_behind_the_seal_serves_the_waiter_once(script) -> None:
    waiter = script.block(N2, "BRPOP q 0")
    split_stages.copy_ahead(script)
    split_stages.seal(script)
    push = script.begin(N1, "LPUSH q a b")
    assert (script.replies(push), script.replies(waiter)) == ([b":2\r\n"], [popped("q", "a")])
    assert script.say(N3, "LLEN q") == b":1\r\n"


@pytest.mark.slow
def test_xread_from_the_end_misses_nothing_that_is_added_while_its_node_seeks_the_leader(script) -> None:
    script.say(N1, "XADD s 1-1 f old")
    reader = script.block(N2, "XREAD BLOCK 0 STREAMS s $")
    script.hold_all(peer.ForwardRedis)
    script.lead(N3)
    script.say(N3, "XADD s 2-1 f new")
    script.mend()
    [reply] = script.replies(reader)
    assert (b"new" in reply, b"old" in reply) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("name", [N1, N2])
def test_waits_outlast_the_loss_of_the_majority_unless_they_are_ended(script, name) -> None:
    others = [each for each in (N1, N2, N3) if each != name]
    closed, early = script.block(name, "BLPOP q 0"), script.block(name, "BLPOP q 0")
    script.kill(*others)
    late, timed, hurried = (script.block(name, f"BLPOP {rest}") for rest in ("q 0", "idle 1", "q 0"))
    assert script.say(name, "INCR n").startswith((b"-TRYAGAIN", b"-ERR outcome unknown"))
    script.run(15.0)
    closed.end_wait(False)
    hurried.end_wait(True)
    assert script.replies(hurried, 6.0)[0].startswith((b"-TRYAGAIN", b"-ERR outcome unknown"))
    script.run(6.0)
    script.start(*others)
    script.run(2.0)
    script.say(N3, "RPUSH q a b c")
    assert (script.replies(early), script.replies(late)) == ([popped("q", "a")], [popped("q", "b")])
    assert (timed.replies, closed.replies, script.say(N3, "LLEN q")) == ([NO_ARRAY], [], b":1\r\n")


@pytest.mark.slow
@pytest.mark.parametrize("has_waited", [False, True])
@pytest.mark.parametrize("away_s", [20.0, 70.0])
def test_a_pop_before_an_outage_is_asked_for_only_while_the_shard_remembers_it(has_waited, away_s) -> None:
    script = RedisScript(sessions={"lifetime_s": 60})
    waiter = script.block(N2, "BLPOP q 0") if has_waited else None
    lose_replies_for(script, N2)
    script.say(N1, "RPUSH q a b")
    waiter = waiter or script.block(N2, "BLPOP q 0")
    assert script.say(N1, "LLEN q") == b":1\r\n"
    script.part(N2)
    for _ in range(int(away_s)):
        # The shard forgets sessions only when it applies entries.
        script.put(N1, "k", "v")
        script.run(1.0)
    script.mend()
    [reply] = script.replies(waiter)
    assert reply == popped("q", "a") if away_s < 30 else reply.startswith(b"-ERR outcome unknown")
    script.run(6.0)
    assert script.say(N1, "LLEN q") == b":1\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("name", [N1, N2])
def test_a_restore_is_named_to_other_commands_and_a_wait_outlasts_it(script, name) -> None:
    def commit(op) -> None:
        router = script.process(N1).node.router
        router.write(ShardId(0), commands.encode(None, [op]), True, math.inf)
        script.run(0.1)

    commit(BeginRestore(b"backup", 1000))
    waiter = script.block(name, "BRPOP q 0")
    assert script.say(name, "GET a").startswith(b"-TRYAGAIN the store is being restored")
    assert b"the store is being restored" in script.say(name, "SET a 1")
    commit(EndRestore(b"backup", True))
    script.say(N3, "LPUSH q task")
    assert script.replies(waiter) == [popped("q", "task")]


def test_the_number_of_waiters_is_bounded() -> None:
    script = RedisScript(limits={"waiting_reads_max": 8})
    for _ in range(8):
        script.block(N2, "BRPOP q 0")
    assert b"waiting_reads_max" in script.say(N3, "BRPOP q 0")


@pytest.mark.slow
def test_more_waiters_than_fit_into_a_group_are_all_served_in_order(script) -> None:
    waiters = [script.begin(N1, "BLPOP q 0") for _ in range(1100)]
    script.run(0.5)
    script.say(N2, [b"RPUSH", b"q", *(b"%d" % n for n in range(1100))])
    script.replies(waiters[-1])
    assert [each.replies for each in waiters] == [[popped("q", str(n))] for n in range(1100)]


@pytest.mark.slow
def test_the_replies_that_are_kept_for_waiters_take_no_room_from_other_sessions() -> None:
    script = RedisScript(sessions={"bytes_max": 100_000})
    waiters = [script.begin(N2, "BLPOP q 0") for _ in range(10)]
    script.run(0.1)
    script.say(N3, [b"RPUSH", b"q", *[bytes(15_000)] * 10])
    script.replies(waiters[-1])
    assert script.put(N3, "k", "v", Idempotency_Key="first").status == 201


def test_a_waiter_outlasts_a_group_that_the_log_refuses(script) -> None:
    waiter, replica = script.block(N2, "BRPOP q 0"), script.replica(N1)
    with patch.object(replica.writes, "limits", replica.limits._replace(queue_ops_max=0)):
        assert script.say(N3, "LPUSH q refused").startswith(b"-TRYAGAIN")
    script.say(N3, "LPUSH q task")
    assert script.replies(waiter) == [popped("q", "task")]
