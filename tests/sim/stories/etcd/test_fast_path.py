"""Gets that a follower leaves to its leader, and compares whose key is read afterwards, are linearizable."""

from unittest.mock import patch

import pytest

from kvstore.node.replication.host import DEFER_S
from kvstore.raft import Core
from kvstore.raft.messages import Heartbeat
from kvstore.wire import peer
from tests.sim.stages.etcd_ports import Stage
from tests.sim.stages.script import N1, N2, N3
from tests.support.etcd_calls import result_of
from tests.support.etcd_requests import guarded


@pytest.mark.parametrize("voters", [3, pytest.param(5, marks=pytest.mark.slow)])
def test_a_follower_forwards_a_small_get_and_shows_no_older_state_afterwards(voters) -> None:
    stage = Stage(voters)
    follower = stage.replica(N2)
    follower.limits = follower.limits._replace(apply_bytes_max=1)
    stage.call(N1, "Put")
    assert stage.is_forwarded(b"new")
    stage.part(N2)
    assert stage.call(N2, "Range", serializable=True).kvs[0].value == b"new"


@pytest.mark.slow
def test_a_follower_reads_for_itself_if_the_value_is_large_or_its_leader_is_in_doubt() -> None:
    stage = Stage()
    stage.call(N1, "Put", key=b"large", value=bytes(40_000))
    stage.run(0.5)
    assert stage.is_forwarded(b"1")
    stage.call(N2, "Range", key=b"large")
    assert stage.replica(N2).machine.applied == stage.replica(N1).machine.applied
    stage.run(0.5)
    stage.replica(N1).note_dispute(is_disputed=True)
    # Once the follower hears of the dispute, it sends the leader its whole reads.
    with patch.object(type(stage.replica(N2)), "note_disputed_peer"):
        assert not stage.is_forwarded(b"2")


@pytest.mark.slow
def test_a_deposed_leader_answers_no_forwarded_get() -> None:
    """n2 still follows n1, but two of five are no quorum."""
    stage = Stage(5)
    for name in (N1, N2):
        stage.part(name, N3, "n4", "n5")
    stage.begin(N1, "Put", key=b"never committed")
    tick = Core.tick
    # Without ticks, neither notices that the others are gone.
    with patch.object(Core, "tick", lambda core: core.me.startswith((N1, N2)) or tick(core)):
        stage.call(N3, "Put", value=b"new")
    assert stage.replica(N1).led_term is not None
    get = stage.begin(N2, "Range")
    stage.run(0.1)
    stage.mend()
    assert result_of(stage, get).kvs[0].value == b"new", "a stale read"


@pytest.mark.slow
def test_a_create_succeeds_if_its_key_is_deleted_before_the_failure_branch_reads_it() -> None:
    stage = Stage()
    stage.network.sift = lambda _, __, message: None if isinstance(message, peer.IndexRequest) else message
    create = stage.begin(N2, "Txn", **guarded(b"a", 0, b"mine"))
    stage.run(0.1)
    assert not create.is_ended
    assert stage.call(N1, "DeleteRange").deleted == 1
    stage.mend()
    assert result_of(stage, create).succeeded, "the failure branch shows that the compare holds"
    assert stage.call(N3, "Range").kvs[0].value == b"mine"


@pytest.mark.slow
def test_a_follower_applies_a_backlog_of_several_slices_after_one_delay() -> None:
    stage = Stage()
    follower = stage.replica(N2)
    follower.limits = follower.limits._replace(apply_bytes_max=1)
    for _ in range(8):
        revision = stage.call(N1, "Put").header.revision
    stage.run_until(lambda: follower.machine.revision == revision, 3 * DEFER_S, "n2 has caught up")


@pytest.mark.slow
def test_a_follower_that_loses_its_leader_keeps_what_a_forwarded_get_has_shown() -> None:
    stage = Stage()
    stage.sift(lambda _, __, message: not isinstance(message, Heartbeat))
    assert stage.is_forwarded(b"new")
    stage.part(N2)
    stage.run(3)
    assert stage.call(N2, "Range", serializable=True).kvs[0].value == b"new"


@pytest.mark.slow
def test_a_stalled_tablet_neither_holds_up_a_forwarded_get_nor_shows_an_older_state() -> None:
    stage = Stage()
    engine = type(stage.replica(N1).machine.engine)
    with patch.object(engine, "is_stalled", lambda own: own is stage.replica(N2).machine.engine):
        assert stage.is_forwarded(b"1")
        assert stage.call(N2, "Range", serializable=True).kvs[0].value == b"1"
    stage.run(2)
    with patch.object(engine, "is_stalled", lambda own: own is stage.replica(N1).machine.engine):
        stage.begin(N1, "Put", value=b"2")
        stage.run(0.02)
        get = stage.begin(N2, "Range")
        stage.run(0.15)
        assert get.result().kvs[0].value == b"2"
