"""For each safety rule of moves, a schedule that fails if the rule is broken
(`tests/sim/planted/bugs/moves.py`)."""

import pytest

from kvstore.node.moves import steps
from kvstore.raft.messages import Heartbeat
from kvstore.types import ReplicaId, node_of
from kvstore.wire import peer
from tests.sim.stages.move_story import MoveStory
from tests.sim.stages.rebuild_story import SHARD


def test_a_replica_is_destroyed_only_when_a_majority_knows_that_it_has_left() -> None:
    """The replaced replica asks about its membership while only the leader knows that the change is
    committed. If the leader died then, the others would need the old replica's vote to elect a new one."""
    story = MoveStory()
    old = story.hosted(story.victim)
    assert old is not None
    story.cluster.network.sift = lambda source, target, message: None if _is_notice(message) else message
    story.set_placement(story.goal)
    story.until(lambda: steps.is_left_out(story.configuration(), old))
    leader = story.leader()
    assert leader is not None
    question = peer.MembershipQuestion(SHARD, old)
    leader.node.host.frames.handlers[peer.MembershipQuestion](story.victim, question)
    story.check_complete()


def _is_notice(message: peer.PeerMessage) -> bool:
    first = message.messages[0] if isinstance(message, peer.RaftMessages) else None
    return isinstance(first, Heartbeat) and first.round == 0


@pytest.mark.slow
def test_a_learner_is_a_member() -> None:
    """A new replica that has not heard its leader yet asks whether it is a member."""
    story = MoveStory()
    story.set_placement(story.goal)
    story.until(lambda: story.hosted(story.target) is not None)
    learner, leader = story.hosted(story.target), story.leader()
    assert learner is not None
    assert leader is not None
    leader.node.host.frames.handlers[peer.MembershipQuestion](
        story.target, peer.MembershipQuestion(SHARD, learner)
    )
    story.check_complete()
    assert story.hosted(story.target) == learner


@pytest.mark.slow
def test_a_learner_without_the_log_gets_no_vote() -> None:
    """The target node is connected, but never receives `CreateReplica`."""
    story = MoveStory()
    story.cluster.network.sift = lambda source, target, message: (
        None if isinstance(message, peer.CreateReplica) else message
    )
    story.set_placement(story.goal)
    story.until(lambda: bool(story.configuration().learners))
    story.run(5.0)
    assert story.target not in map(node_of, story.configuration().voters)


@pytest.mark.slow
def test_an_order_to_destroy_is_for_one_incarnation() -> None:
    """A node loses its replica, gets a new one, and then receives the old `DestroyReplica` again."""
    story = MoveStory()
    old = story.hosted(story.victim)
    assert old is not None
    for nodes in (story.goal, story.start_nodes):
        story.set_placement(nodes)
        story.until(story.is_over)
    order = peer.DestroyReplica(SHARD, ReplicaId(old))
    story.process(story.victim).node.host.frames.handlers[peer.DestroyReplica](story.target, order)
    story.check_complete()


@pytest.mark.slow
def test_no_incarnation_comes_twice() -> None:
    """A move is started, cancelled, and started again."""
    story = MoveStory()
    story.set_placement(story.goal)
    story.until(lambda: story.hosted(story.target) is not None)
    story.set_placement(story.start_nodes)
    story.until(story.is_over)
    story.set_placement(story.goal)
    story.check_complete()
