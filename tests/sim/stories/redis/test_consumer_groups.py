"""A consumer group delivers each entry once, and only to a client that is there."""

import itertools
import re
from unittest.mock import patch

import pytest

from kvstore.ports.redis.service.execution.executor import FULL_BYTES, Executor
from kvstore.ports.redis.service.wire import NotRun
from kvstore.store.slices import steps_of
from kvstore.wire import peer
from tests.sim.checks.pace import DRIFT_MAX
from tests.sim.stages.redis_stages import NO_ARRAY, RedisScript, popped
from tests.sim.stages.script import N1, N2, N3

GONE = b"-UNBLOCKED the stream key no longer exists\r\n"


@pytest.fixture
def script():
    script = RedisScript()
    script.say(N1, "XGROUP CREATE s g 0 MKSTREAM")
    yield script
    assert not script.exits
    script.check()


def read(consumer, group="g"):
    return f"XREADGROUP GROUP {group} {consumer} COUNT 1 BLOCK 0 STREAMS s >"


def ids(replies):
    return [int(each) for each in re.findall(rb"\n(\d+)-0\r", b"".join(replies))]


def pending(script, name=N1):
    return ids([script.say(name, "XPENDING s g - + 9")])


@pytest.mark.slow
def test_each_group_gets_an_entry_once_and_idle_readers_cost_nothing(script) -> None:
    script.say(N1, "XGROUP CREATE s other 0")
    before = script.machine().applied
    readers = [script.block(name, read(number)) for number, name in enumerate((N2, N1, N3, N3, N3))]
    other = script.block(N2, read("a", "other"))
    script.run(0.5)
    assert script.machine().applied == before
    asked = script.hold(lambda _, target, message: target == N3 and isinstance(message, peer.ForwardReply))
    script.replies(script.begin(N1, "XADD s 1 f v", "XADD s 2 f v", "XACK s g 1"))
    script.run(0.1)
    assert [ids(each.replies) for each in (*readers, other)] == [[1], [2], [], [], [], [1]]
    assert (pending(script), asked) == ([2], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "reply"),
    [
        ("DEL s", GONE),
        ("SET s string", GONE),
        ("RENAME s t", GONE),
        ("FLUSHDB", GONE),
        ("PEXPIRE s 100", GONE),
        (
            "XGROUP DESTROY s g",
            b"-NOGROUP the consumer group this client was blocked on no longer exists\r\n",
        ),
    ],
)
def test_readers_fail_when_their_key_or_group_goes(script, command, reply) -> None:
    plain = script.block(N3, "XREAD BLOCK 0 STREAMS s $")
    readers = [script.block(name, read(name)) for name in (N1, N2)]
    script.say(N1, command)
    assert [script.replies(each, 3.0) for each in readers] == [[reply]] * 2
    assert not plain.is_done


def test_without_a_margin_entries_are_acknowledged_and_deleted_but_not_delivered(script) -> None:
    script.replies(script.begin(N1, "XADD s 1 f v", "XADD s 2 f v", read("a")))
    with patch.object(script.process(N1).node.router, "refuses_growth", lambda _: True):
        assert script.say(N1, read("a")).startswith(b"-OOM")
        freeing = (
            "XACK s g 1",
            "XDEL s 1",
            "XGROUP DELCONSUMER s g a",
            "XGROUP DESTROY s g",
            "XTRIM s MAXLEN 0",
        )
        assert script.replies(script.begin(N1, *freeing)) == [b":%d\r\n" % each for each in (1, 1, 0, 1, 1)]


def test_a_reader_that_waits_for_a_quota_to_be_measured_is_tried_again(script) -> None:
    reader = script.block(N2, read("a"))
    with patch.object(Executor, "run_blocking", lambda *_, is_woken: steps_of(NotRun.QUOTA)):
        script.say(N1, "XADD s 1 f v")
    assert ids(script.replies(reader, 1.0)) == [1]


def test_a_reader_is_served_when_its_group_is_set_back(script) -> None:
    script.replies(script.begin(N1, "XADD s 1 f v", "XGROUP SETID s g $"))
    reader = script.block(N2, read("a"))
    script.say(N1, "XGROUP SETID s g 0")
    assert ids(script.replies(reader, 1.0)) == [1]


@pytest.mark.slow
def test_a_reader_that_has_left_a_frozen_node_gets_no_entry() -> None:
    script = RedisScript()
    script.say(N1, "XGROUP CREATE s g 0 MKSTREAM")
    left, runtime = script.block(N2, read("left")), script.process(N2).runtime
    there = script.block(N3, read("there"))
    runtime.paused_until = script.world.now + 1.0
    runtime.call_soon(left.end_wait, True)
    script.say(N1, "XADD s 1 f v")
    script.run(2.0)
    assert ids(there.replies) == [1], "wrong: the entry went to a client that had left"
    assert left.replies == [NO_ARRAY]
    assert b"left" not in script.say(N1, "XINFO CONSUMERS s g")


@pytest.mark.slow
@pytest.mark.parametrize("has_blocked", [False, True])
def test_a_read_that_is_resent_to_a_new_leader_delivers_once(script, has_blocked) -> None:
    reader = script.block(N2, read("a")) if has_blocked else None
    # Only answers are lost, so the leader can still ask whether the client is there.
    lost = script.hold(
        lambda _, target, message: (
            target == N2 and isinstance(message, peer.ForwardReply) and b"\r\n" in message.payload
        )
    )
    script.replies(script.begin(N1, "XADD s 1 f v", "XADD s 2 f v"))
    reader = reader or script.begin(N2, read("a"))
    script.run_until(lambda: bool(lost), 1.0, "the answer is lost")
    script.kill(N1)
    script.mend()
    assert (ids(script.replies(reader)), pending(script, N3)) == ([1], [1]), "wrong: it has read twice"


def test_an_idle_time_does_not_jump_at_a_change_of_leader(script) -> None:
    began = script.world.now
    script.replies(script.begin(N1, "XADD s 1 f v", read("a")))
    script.run(2.0)
    script.kill(N1)
    script.machine()
    idle_ms = int(script.say(script.leader(0), "XPENDING s g - + 1").split(b":")[1])
    assert 1900 <= idle_ms <= (script.world.now - began) * 1000 * (1 + DRIFT_MAX)
    assert ids([script.say(N2, f"XCLAIM s g b {idle_ms + 500} 1")]) == []
    script.run(0.6)
    assert ids([script.say(N2, f"XCLAIM s g b {idle_ms + 500} 1")]) == [1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wait", "push"),
    [("BLPOP l 0", "RPUSH l"), ("BZPOPMIN z 0", "ZADD z 1"), (read("a"), "XADD s 1 f")],
    ids=["list", "sorted set", "group"],
)
def test_a_large_element_passes_a_client_that_is_just_leaving(script, wait, push) -> None:
    leaving, staying = script.block(N1, wait), script.block(N1, wait)
    # While one write waits for its quorum, the push and then the end of the first wait queue up.
    script.hold(lambda source, *_: source == N1)
    script.block(N1, "SET a 1")
    script.block(N1, f"{push} {'x' * FULL_BYTES}")
    leaving.end_wait(True)
    script.run(0.01)
    script.mend()
    with patch.object(Executor, "run_blocking", counted(Executor.run_blocking, runs_max=1)):
        assert len(script.replies(staying, 3.0)[0]) > FULL_BYTES
    assert script.replies(leaving) == [NO_ARRAY]


@pytest.mark.slow
def test_nothing_is_popped_for_the_other_clients_of_a_silent_node(script) -> None:
    for _ in range(5):
        script.block(N2, "BLPOP l 0")
    there = script.block(N3, "BLPOP l 0")
    script.process(N2).runtime.paused_until = script.world.now + 1.0
    with patch.object(Executor, "run_blocking", counted(Executor.run_blocking, runs_max=2)):
        script.say(N1, "RPUSH l x")
        assert script.replies(there, 0.5) == [popped("l", "x")]


def counted(run_blocking, runs_max):
    """Fails the group commit once more than `runs_max` blocked commands have run."""
    runs = itertools.count(1)

    def run(*arguments, **options):
        assert next(runs) <= runs_max
        return run_blocking(*arguments, **options)

    return run
