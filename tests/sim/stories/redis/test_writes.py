"""A Redis command happens once, whatever becomes of its leader, its frames and its shard."""

from unittest.mock import patch

import msgspec
import pytest

from kvstore.ports.redis.engine.table import COMMANDS
from kvstore.ports.redis.service.leader import sequencer
from kvstore.ports.redis.service.wire import Multi, Pipeline
from kvstore.store.machine import Machine
from kvstore.types import NodeId, ShardId
from kvstore.wire import peer
from tests.sim.stages import split_stages
from tests.sim.stages.redis_stages import NIL, NO_ARRAY, OK, RedisScript, bulk, context_of, multi
from tests.sim.stages.script import N1, N2, N3
from tests.support.packed_queries import ask_packed


@pytest.fixture
def script():
    script = RedisScript()
    yield script
    assert not script.exits
    script.check()


def handled_by(name: bytes, handler):
    return patch.dict(COMMANDS, {name: msgspec.structs.replace(COMMANDS[name], handler=handler)})


@pytest.mark.slow
def test_the_batches_of_one_turn_share_an_entry_and_keep_their_order(script) -> None:
    before = script.machine().applied
    sent = [script.begin(N2, f"SET k{n} 1", f"INCR k{n}", "INCR all", f"GET k{n}") for n in range(20)]
    assert [script.replies(each) for each in sent] == [
        [OK, b":2\r\n", b":%d\r\n" % (n + 1), bulk("2")] for n in range(20)
    ]
    assert script.machine().applied == before + 1


@pytest.mark.slow
def test_pipelines_that_share_a_request_keep_their_own_protocols(script) -> None:
    process, replies = script.process(N2), []
    for protocol in (2, 3, 3, 2):
        pipeline = Pipeline(0, protocol, [[b"GET", b"absent"]])
        process.redis.service.run(context_of(process), pipeline, replies.extend)
    script.run_until(lambda: len(replies) == 4, 5.0, "the commands are answered")
    assert replies == [NIL, b"_\r\n", b"_\r\n", NIL]


@pytest.mark.slow
def test_many_small_writes_are_cut_into_entries_that_are_quick_to_apply(script) -> None:
    before = script.machine().applied
    with patch("kvstore.ports.redis.service.execution.executor.FULL_RECORDS", 10):
        assert script.replies(script.begin(N2, *(f"SET k{n} 1" for n in range(35)))) == [OK] * 35
    assert script.machine().applied == before + 4


@pytest.mark.slow
def test_a_node_without_a_replica_reads_and_writes_through_the_leader() -> None:
    script = RedisScript(nodes=4)
    [outside] = [name for name in script.cluster.processes if 0 not in split_stages.hosted(script, name)]
    assert script.say(outside, "SET a 1") == OK
    before = script.machine().applied
    assert (script.say(outside, "GET a"), script.machine().applied) == (bulk("1"), before)


@pytest.mark.slow
def test_commands_that_change_nothing_cost_no_entry_but_need_a_quorum(script) -> None:
    script.say(N1, "SET a 1")
    before = script.machine().applied
    assert (script.say(N2, "SETNX a 2"), script.machine().applied) == (b":0\r\n", before)
    script.part(N1)
    stale = [script.begin(N1, "SETNX a 2"), script.begin(N1, "DEL b")]
    script.run(0.5)
    assert not any(each.is_done for each in stale)
    assert [script.replies(each)[0][:9] for each in stale] == [b"-TRYAGAIN"] * 2


def lose_an_answer_of_incr_with_its_leader(script: RedisScript) -> None:
    script.cut(N1, N2)
    sent = script.begin(N2, "INCR n")
    script.run_until(lambda: script.kinds() == b"k", 1.0, "it is applied")
    script.kill(N1)
    script.mend()
    assert (script.replies(sent), script.say(N3, "GET n")) == ([b":1\r\n"], bulk("1")), "counted twice"


@pytest.mark.slow
def test_an_incr_whose_answer_is_lost_with_its_leader_counts_once(script) -> None:
    lose_an_answer_of_incr_with_its_leader(script)


def test_an_incr_that_is_not_recognized_is_found() -> None:
    with (
        patch.object(Machine, "first_result", return_value=None),
        patch("kvstore.store.sessions.Sessions.is_new", return_value=True),
        pytest.raises(AssertionError, match="twice"),
    ):
        lose_an_answer_of_incr_with_its_leader(RedisScript())


def test_an_answer_that_is_lost_on_the_way_is_asked_for_again(script) -> None:
    lost = script.hold_all(peer.ForwardReply)
    sent = script.begin(N2, "INCR n")
    script.run_until(lambda: bool(lost), 1.0, "it is answered")
    script.mend()
    assert (script.replies(sent), script.say(N3, "GET n")) == ([b":1\r\n"], bulk("1"))


def test_a_duplicate_frame_does_not_run_a_command_that_has_changed_nothing(script) -> None:
    script.say(N1, "SET lock other")
    held = script.hold_all(peer.ForwardRedis)
    sent = script.begin(N2, "SETNX lock mine")
    script.run(0.1)
    script.mend()
    script.network.inject(N2, N1, held[0])
    assert script.replies(sent) == [b":0\r\n"]
    script.say(N1, "DEL lock")
    script.network.inject(N2, N1, held[0])
    script.run(0.2)
    assert script.say(N1, "GET lock") == NIL


def test_a_first_copy_that_arrives_after_the_answer_to_the_second_does_nothing(script) -> None:
    script.say(N1, "SET lock other")
    held = script.hold_all(peer.ForwardRedis)
    sent = script.begin(N2, "SETNX lock mine")
    script.run(0.1)
    script.mend()
    assert script.replies(sent) == [b":0\r\n"]
    script.say(N1, "DEL lock")
    script.network.inject(N2, N1, held[0])
    script.run(0.2)
    assert script.say(N1, "GET lock") == NIL


def test_a_group_is_void_and_runs_again_if_a_key_that_it_read_expires_first(script) -> None:
    script.say(N1, "SET n 41 PX 500")
    replica, ask = script.replica(N1), sequencer.Sequencer._commit_here
    held: list[object] = []

    def late(self, command):
        if held:
            return ask(self, command)
        held.append(promise := sequencer.Promise())
        script.world.after(1.0, lambda: ask(self, command).on_done(lambda it: promise.resolve(it.result())))
        return promise

    before = replica.machine.applied
    with patch.object(sequencer.Sequencer, "_commit_here", late):
        assert script.say(N2, "INCR n") == b":1\r\n"
    assert replica.machine.applied == before + 3, "the expiry, the void group, and the group again"
    assert script.say(N3, "TTL n") == b":-1\r\n"


@pytest.mark.slow
def test_a_batch_behind_the_seal_runs_once_at_the_child(script) -> None:
    script.say(N2, "INCR n")
    split_stages.copy_ahead(script)
    script.network.delays = {(N1, N2): 0.05, (N1, N3): 0.05}
    split_stages.seal(script)
    sent = [script.begin(name, "INCR n") for name in (N1, N2, N3)]
    script.run(0.02)
    waiting = [call for _, calls in script.replica(N1).writes.in_flight.values() for call in calls]
    assert (len(waiting), script.replica(N1).machine.seal) == (2, None), "the seal, and a group behind it"
    script.network.delays = {}
    assert sorted(script.replies(each)[0] for each in sent) == [b":2\r\n", b":3\r\n", b":4\r\n"]
    script.wait_for_splits(2)
    assert script.say(N3, "GET n") == bulk("4")


@pytest.mark.slow
def test_an_answer_that_is_lost_before_a_split_comes_from_the_child(script) -> None:
    split_stages.copy_ahead(script)
    lost = script.hold(lambda _, target, message: target == N2 and isinstance(message, peer.ForwardReply))
    sent = script.begin(N2, "INCR n")
    script.run_until(lambda: script.kinds() == b"k" and bool(lost), 1.0, "it is answered")
    split_stages.seal(script)
    script.wait_for_seal()
    script.mend()
    assert (script.replies(sent), script.say(N3, "GET n")) == ([b":1\r\n"], bulk("1"))


@pytest.mark.slow
def test_without_a_quorum_the_reply_says_whether_the_command_may_have_happened(script) -> None:
    script.kill(N2, N3)
    assert script.say(N1, "INCR n").startswith(b"-ERR outcome unknown: ")
    assert script.say(N1, "INCR n").startswith(b"-TRYAGAIN ")
    assert script.say(N1, "GET n").startswith(b"-TRYAGAIN ")


def test_a_full_disk_takes_only_commands_that_free_space(script) -> None:
    script.replies(script.begin(N2, "SET a 1", "RPUSH q x y", "HSET h f v", "SET b 1"))
    router = script.process(N1).node.router
    with patch.object(script.process(N1).node.maintenance, "_on_read_only"):
        router.set_read_only(True)
        steps = ("SET a 2", "LPOP q", "RPUSH q z", "DEL h", "EXPIRE b 100", "PUBLISH c m", "GET a")
        replies = script.replies(script.begin(N2, *steps))
    assert [reply[:4] for reply in replies] == [
        b"-OOM",
        b"$1\r\n",
        b"-OOM",
        b":1\r\n",
        b":1\r\n",
        b"-OOM",
        b"$1\r\n",
    ]
    assert script.say(N2, "LRANGE q 0 -1") == b"*1\r\n" + bulk("y")


def test_a_command_with_a_bug_fails_alone_and_leaves_nothing(script, caplog, swallowed) -> None:
    def faulty(database, arguments):
        database.store_string(b"half", b"done", None)
        database.put(b"kx", "no bytes")

    with handled_by(b"append", faulty):
        replies = script.replies(script.begin(N2, "SET a 1", "APPEND a b", "INCR a", "GET half"))
    assert replies == [OK, b"-ERR internal error (AssertionError): nothing was written\r\n", b":2\r\n", NIL]
    assert "failed unexpectedly" in caplog.text
    assert "AssertionError" in swallowed.pop()


def test_replies_and_writes_beyond_their_limits_are_refused() -> None:
    script = RedisScript(redis={"reply_bytes_max": 2048, "write_bytes_max": 2048})
    large = "x" * 1500
    steps = (
        f"SET a {large}",
        f"SET b {large}",
        "MGET a b",
        multi(f"SET c {large}", f"SET d {large}"),
        "GET c",
    )
    replies = script.replies(script.begin(N2, *steps))
    assert (replies[:2], replies[4]) == ([OK, OK], NIL)
    assert (b"reply_bytes_max" in replies[2], b"write_bytes_max" in replies[3]) == (True, True)


@pytest.mark.slow
def test_large_steps_are_spread_over_batches_and_groups(script) -> None:
    value = b"v" * 300_000
    writes = script.begin(N2, *([b"APPEND", b"k%d" % n, value] for n in range(8)))
    assert script.replies(writes) == [b":300000\r\n"] * 8
    reads = script.begin(N3, *(f"GET k{n}" for n in range(8)))
    assert script.replies(reads) == [b"$300000\r\n%b\r\n" % value] * 8
    assert min(writes.batch_count, reads.batch_count) > 1


def test_a_multi_that_fits_no_frame_is_refused(script) -> None:
    assert b"limit is" in script.say(N2, Multi([[b"SET", b"a", bytes(5 << 20)]] * 3))


def test_a_large_stored_answer_is_freed_at_once(script) -> None:
    script.say(N2, [b"RPUSH", b"q", b"x" * 100_000])
    assert len(script.say(N2, "LPOP q")) > 100_000
    script.run(0.2)
    assert ask_packed(script.machine(), ["info"])["session_bytes"] < 1000


def test_a_full_queue_refuses_at_once(script) -> None:
    with patch.object(sequencer, "QUEUE_REQUESTS_MAX", 0):
        assert script.say(N2, "SET a 1").startswith(b"-TRYAGAIN shard 0 has too many")


def test_a_malformed_parcel_is_refused(script) -> None:
    held = script.hold_all(peer.ForwardReply)
    script.network.inject(N2, N1, peer.ForwardRedis(1, ShardId(0), b"\x93\x01", 1000))
    script.run(0.1)
    assert [reply.error for reply in held if reply.id == 1] == ["invalid-argument"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "between", "is_changed"),
    [
        (["SET w 1"], [], False),
        ([], ["SET other 1"], False),
        (["SET w 1", "DEL w"], [], False),
        (["SET w 1"], ["SETNX w 2"], False),
        (["SET w 1"], ["SET w 1"], True),
        (["SET w 1"], ["DEL w"], True),
        ([], ["SET w 1", "DEL w"], True),
        (["HSET w f 1"], ["HSET w f 2"], True),
        (["SET w 1"], ["FLUSHDB"], True),
    ],
)
def test_exec_fails_if_a_watched_key_has_changed(script, before, between, is_changed) -> None:
    for step in before:
        script.say(N3, step)
    revision = script.watch(N2)
    for step in between:
        script.say(N3, step)
    assert script.say(N2, multi("INCR n", w=revision)) == (NO_ARRAY if is_changed else b"*1\r\n:1\r\n")


@pytest.mark.slow
def test_of_two_execs_in_one_group_only_the_first_succeeds(script) -> None:
    revision = script.watch(N2)
    sent = [script.begin(N2, multi("INCR w", w=revision)) for _ in range(2)]
    assert [script.replies(each) for each in sent] == [[b"*1\r\n:1\r\n"], [NO_ARRAY]]


def test_exec_sees_a_key_that_came_and_went_within_one_group(script) -> None:
    revision = script.watch(N2)
    script.replies(script.begin(N3, "SET w 1", "DEL w"))
    assert script.say(N2, multi("INCR n", w=revision)) == NO_ARRAY


@pytest.mark.slow
def test_exec_fails_if_a_watched_key_is_overdue_or_its_history_is_gone() -> None:
    script = RedisScript(history={"revisions": 3})
    script.say(N1, "SET w 1 PX 100")
    revision = script.watch(N2)
    with patch.object(script.process(N1).node.keys.expiry, "sweep"):
        script.run(0.2)
        assert script.say(N2, multi("INCR n", w=revision)) == NO_ARRAY
    revision = script.watch(N2)
    for _ in range(10):
        script.say(N1, "INCR other")
    assert script.say(N2, multi("INCR n", absent=revision)) == NO_ARRAY


@pytest.mark.slow
@pytest.mark.parametrize("name", [N1, N2])
def test_a_read_that_meets_an_overdue_key_has_it_deleted_first(script, name: NodeId) -> None:
    script.say(N1, "SET a 1 PX 1000")
    with patch.object(script.process(N1).node.keys.expiry, "sweep"):
        script.run(0.9)
        assert script.say(name, "GET a") == bulk("1")
        script.run(0.101)
        assert script.kinds() == b"k"
        assert (script.say(name, "GET a"), script.kinds()) == (NIL, b"")


@pytest.mark.slow
def test_a_long_read_sees_one_revision(script) -> None:
    fields = [b"f%d" % n for n in range(3000)]
    script.say(N1, [b"HSET", b"h", *(word for field in fields for word in (field, b"old"))])
    expected = script.say(N2, "HGETALL h")
    turns = script.process(N2).api.service.backend.turns
    with patch.object(turns, "next", lambda: sequencer.sleep(script.process(N2).runtime, 0.3)):
        read = script.begin(N2, "HGETALL h")
        script.run(0.05)
        script.say(
            N1, [b"HSET", b"h", *(word for field in fields[::7] for word in (field, b"new")), b"g", b"new"]
        )
        script.say(N1, "DEL h")
        script.run_until(lambda: script.kinds() == b"n", 1.0, "the members are swept")
        assert not read.is_done
        assert script.replies(read) == [expected]
