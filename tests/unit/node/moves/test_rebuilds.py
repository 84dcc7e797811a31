import pytest

from kvstore.errors import InvalidArgument, Unavailable
from kvstore.raft.messages import Configuration
from kvstore.service.cluster.control import check_lost, newest_on, pending_on
from kvstore.types import LogIndex, NodeId, ReplicaId, Term
from kvstore.wire.peer import LedShard, StatusReply
from tests.unit.node.moves.groups import LEARNING, N1, NEW, OLD, SHARD, SWAPPED, THREE


def led(configuration: Configuration) -> LedShard:
    leader = ReplicaId("n2/1")
    return LedShard(SHARD, Term(2), leader, configuration.voters, configuration.learners, (), LogIndex(9), 4)


def status(hosted: str | None, damaged: str = "") -> StatusReply:
    return StatusReply(
        1,
        (),
        tuple((SHARD, ReplicaId(each)) for each in damaged.split()),
        None if hosted is None else tuple((SHARD, ReplicaId(each)) for each in hosted.split()),
    )


def test_a_request_is_about_the_newest_incarnation_of_a_home() -> None:
    assert newest_on(N1, led(THREE)) == OLD
    assert newest_on(N1, led(LEARNING)) == NEW
    with pytest.raises(InvalidArgument, match="n4 has no replica of shard 3, which is on n1, n2, n3"):
        newest_on(NodeId("n4"), led(THREE))


def test_a_successor_under_way_is_pending_unless_it_is_damaged_itself() -> None:
    assert pending_on(N1, led(LEARNING), status("", "n1/1")) == NEW
    assert pending_on(N1, led(LEARNING), None) == NEW
    assert pending_on(N1, led(LEARNING), status("", "n1/2")) is None
    assert pending_on(N1, led(THREE), status("", "n1/1")) is None
    assert pending_on(N1, led(SWAPPED), status("n1/2")) is None


def test_a_replica_in_service_is_not_lost() -> None:
    with pytest.raises(InvalidArgument, match="healthy replica of shard 3: n1/1"):
        check_lost(OLD, led(THREE), status("n1/1"))


def test_a_node_must_say_itself_that_it_has_no_replica() -> None:
    with pytest.raises(Unavailable, match="does not answer"):
        check_lost(OLD, led(THREE), None)
    with pytest.raises(Unavailable, match="not ready"):
        check_lost(OLD, led(THREE), status(None))
    check_lost(OLD, led(THREE), status("", "n1/1"))
    check_lost(NEW, led(SWAPPED), status("", "n1/1"))
