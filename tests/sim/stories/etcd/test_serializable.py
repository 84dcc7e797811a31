"""What a follower's port shows to serializable reads, with and without a leader."""

from unittest.mock import Mock, patch

import pytest

from kvstore.errors import TooLarge
from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.call import EtcdCall
from kvstore.ports.etcd.service.keys import Keys
from kvstore.ports.etcd.service.space import LEADERLESS_S
from kvstore.raft.messages import AppendRequest, Heartbeat
from kvstore.store.engine.head_cache import HeadCache
from kvstore.store.machine import Machine
from kvstore.wire.peer import IndexReply
from tests.sim.stages.etcd_ports import Stage
from tests.sim.stages.script import N1, N2
from tests.support.etcd_calls import LocalCall
from tests.support.etcd_requests import guarded


def shown(stage):
    return [each.value for each in stage.call(N2, "Range", range_end=b"b", serializable=True).kvs]


def put_and_part(stage):
    """N2 acknowledges a put, and is cut off before it hears of the commit."""
    stage.sift(lambda _, target, message: not (target == N2 and isinstance(message, Heartbeat)))
    stage.call(N2, "Put", value=b"new")
    stage.network.sift = None
    stage.part(N2)


def test_a_serializable_read_shows_what_its_port_has_acknowledged():
    stage = Stage()

    def call(name, request):
        started = LocalCall(stage.ports[N2], name, request)
        stage.run_until(lambda: started.is_ended, 5.0, "the call ends")
        return started.failure

    revision = stage.call(N2, "Put", value=b"put").header.revision
    assert shown(stage) == [b"put"], "a read goes back"
    stage.call(N2, "Txn", **guarded(b"a", revision, b"txn"))
    assert shown(stage) == [b"txn"], "a read goes back"
    call("LeaseGrant", pb.LeaseGrantRequest(ID=7, TTL=60))
    stage.call(N2, "Put", value=b"leased", lease=7, prev_kv=True)
    assert shown(stage) == [b"leased"], "a read goes back"
    call("LeaseRevoke", pb.LeaseRevokeRequest(ID=7))
    assert shown(stage) == []
    call("Compact", pb.CompactionRequest(revision=revision + 1))
    assert "compacted" in call("Range", pb.RangeRequest(key=b"a", revision=revision, serializable=True)).text


@pytest.mark.slow
@pytest.mark.parametrize("has_leader", [True, False])
def test_a_replica_that_is_behind_answers_only_without_a_leader(has_leader):
    stage = Stage()
    stage.sift(lambda _, target, message: not (target == N2 and isinstance(message, AppendRequest)))
    stage.call(N2, "Put", value=b"new")
    assert stage.get(N2, "other", "stale").status == 404, "other ports do not wait"
    if has_leader:
        stage.world.after(2.5, stage.mend)
    else:
        stage.part(N2)
    assert shown(stage) == [b"new" if has_leader else b""]


@pytest.mark.slow
def test_a_unary_call_that_requires_a_leader_is_refused_after_a_while_without_one():
    stage = Stage()

    def failure(after_s, requires_leader=True):
        stage.run(after_s)
        request = pb.RangeRequest(key=b"a", serializable=True)
        call = LocalCall(stage.ports[N2], "Range", request, requires_leader=requires_leader)
        assert call.is_ended, "no other node is asked"
        return call.failure and call.failure.text

    assert failure(30.0) is None
    stage.part(N2)
    assert failure(LEADERLESS_S - 1) is None
    assert failure(1.5) == "etcdserver: no leader"
    assert failure(0.0, requires_leader=False) is None
    stage.mend()
    assert failure(2.0) is None


def test_a_stale_read_sees_all_deferred_entries():
    stage = Stage()
    follower = stage.replica(N2)
    follower.limits = follower.limits._replace(apply_bytes_max=1)
    for key, value in ("k", "1"), ("k", "2"), ("k", "3"), ("other", "tells of the commit"):
        stage.put(N1, key, value)
    stage.run(0.01)
    assert len(follower.committed) > 1
    assert stage.value(N2, "k", "stale") == "3"


@pytest.mark.slow
def test_a_leader_reads_no_value_that_it_would_decline():
    stage = Stage()
    stage.call(N1, "Put", value=bytes(100_000))
    stage.run(0.01)
    with patch.object(Machine, "query", autospec=True, side_effect=Machine.query) as query:
        stage.call(N2, "Range")
    assert [each.args[0] for each in query.call_args_list if each.args[1].NAME == "etcd"] == [
        stage.replica(N2).machine
    ]


@pytest.mark.slow
@pytest.mark.parametrize("outage_s", [1.5, 30.0])
def test_a_read_that_requires_a_leader_waits_for_an_election_and_never_goes_back(outage_s):
    stage = Stage()
    put_and_part(stage)
    stage.world.after(outage_s, stage.mend)
    request = pb.RangeRequest(key=b"a", serializable=True)
    call = LocalCall(stage.ports[N2], "Range", request, requires_leader=True)
    stage.run_until(lambda: call.is_ended, LEADERLESS_S + 0.5, "the call ends")
    if outage_s < LEADERLESS_S:
        assert call.result().kvs[0].value == b"new"
    else:
        assert call.failure.text == "etcdserver: no leader"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Range", "RangeStream"])
def test_a_range_in_pieces_that_requires_a_leader_never_goes_back(name):
    stage = Stage()
    put_and_part(stage)
    request = pb.RangeRequest(key=b"a", serializable=True)
    with (
        patch.object(Keys, "try_get_then", return_value=False),
        patch.object(Keys, "run", side_effect=TooLarge("for one piece")),
        patch.object(EtcdCall, "pieces", Mock()) as pieces,
    ):
        call = LocalCall(stage.ports[N2], name, request, requires_leader=True)
        stage.run_until(lambda: call.is_ended, LEADERLESS_S + 0.5, "the call ends")
    assert (call.messages, pieces.method_calls) == ([], [])
    assert call.failure.text == "etcdserver: no leader"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("after_s", "timeout_s"), [(0.0, 0.2), (0.0, 0.5), (0.0, 2.0), (0.2, 0.03), (1.5, 0.5), (1.5, 0.03)]
)
def test_a_read_with_a_short_timeout_is_answered_during_an_election(after_s, timeout_s):
    stage = Stage()
    put_and_part(stage)
    stage.run(after_s)
    request = pb.RangeRequest(key=b"a", serializable=True)
    call = LocalCall(stage.ports[N2], "Range", request, timeout_s=timeout_s)
    stage.run(0.9 * timeout_s)
    assert call.result().kvs[0].value == b""


@pytest.mark.slow
@pytest.mark.parametrize("timeout_s", [0.01, 0.03, 0.1, 0.14])
def test_a_read_is_answered_although_no_heartbeat_is_overdue_yet(timeout_s):
    stage = Stage()
    put_and_part(stage)
    request, calls = pb.RangeRequest(key=b"a", serializable=True), []
    for _ in range(40):
        calls.append(LocalCall(stage.ports[N2], "Range", request, timeout_s=timeout_s))
        stage.run(0.005)
    stage.run(timeout_s)
    assert [call.result().kvs[0].value for call in calls] == [b""] * 40


@pytest.mark.slow
def test_a_short_read_is_answered_if_the_leaders_last_message_let_the_replica_catch_up():
    stage = Stage()
    stage.call(N2, "Put", value=b"new")
    stage.network.sift = lambda _, __, message: None if isinstance(message, IndexReply) else message
    call = LocalCall(stage.ports[N2], "Range", pb.RangeRequest(key=b"a", serializable=True), timeout_s=0.1)
    stage.run(0.01)
    stage.part(N2)
    stage.run(0.08)
    assert call.result().kvs[0].value == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("timeout_s", [0.01, 0.03, 0.1, 0.3])
def test_a_read_times_out_and_does_not_go_back_while_its_node_hears_a_leader(timeout_s):
    stage = Stage()
    stage.sift(lambda _, target, message: not (target == N2 and isinstance(message, AppendRequest)))
    stage.call(N2, "Put", value=b"new")
    stage.run(0.15)  # With appends lost, the next heartbeat is the first that n2 hears of its leader.
    call = LocalCall(
        stage.ports[N2], "Range", pb.RangeRequest(key=b"a", serializable=True), timeout_s=timeout_s
    )
    stage.run(0.5)
    assert "timed out" in call.failure.text


@pytest.mark.slow
def test_a_leader_reads_the_key_of_a_forwarded_get_once():
    stage = Stage()
    stage.call(N1, "Put", value=bytes(1000))
    stage.run(0.01)
    with patch.object(HeadCache, "get", autospec=True, side_effect=HeadCache.get) as get:
        assert stage.call(N2, "Range").kvs[0].value == bytes(1000)
    readers = [each.args[0] for each in get.call_args_list if each.args[1].endswith(b"/a")]
    assert readers == [stage.replica(N1).machine._heads]
