"""For each safety rule of moves, a schedule that fails if the rule's guard is removed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.node.moves import steps
from kvstore.node.moves.orphans import Orphans
from kvstore.raft.messages import Heartbeat
from kvstore.types import NodeId, ReplicaId, ShardId, node_of
from kvstore.wire import peer
from tests.sim.move_story import MoveStory
from tests.sim.mutations import MUTATIONS
from tests.sim.rebuild_story import SHARD


def ask_before_anybody_knows(story: MoveStory) -> None:
    """The replaced replica asks about its membership while only the leader knows that the change is
    committed. If the leader died then, the others would need the old replica's vote to elect a new one."""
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


def ask_as_a_learner(story: MoveStory) -> None:
    """A new replica that has not heard its leader yet asks whether it is a member."""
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


def keep_the_learner_empty(story: MoveStory) -> None:
    """The target node is connected, but never receives `CreateReplica`."""
    story.cluster.network.sift = lambda source, target, message: (
        None if isinstance(message, peer.CreateReplica) else message
    )
    story.set_placement(story.goal)
    story.until(lambda: bool(story.configuration().learners))
    story.run(5.0)
    assert story.target not in map(node_of, story.configuration().voters)


def move_once(story: MoveStory) -> None:
    story.set_placement(story.goal)
    story.check_complete()


def repeat_an_order(story: MoveStory) -> None:
    """A node loses its replica, gets a new one, and then receives the old `DestroyReplica` again."""
    old = story.hosted(story.victim)
    assert old is not None
    for nodes in (story.goal, story.start_nodes):
        story.set_placement(nodes)
        story.until(story.is_over)
    order = peer.DestroyReplica(SHARD, ReplicaId(old))
    story.process(story.victim).node.host.frames.handlers[peer.DestroyReplica](story.target, order)
    story.check_complete()


def change_your_mind_twice(story: MoveStory) -> None:
    """A move is started, cancelled, and started again."""
    story.set_placement(story.goal)
    story.until(lambda: story.hosted(story.target) is not None)
    story.set_placement(story.start_nodes)
    story.until(story.is_over)
    move_once(story)


# ---- bugs that random runs rarely reach


@contextmanager
def ended_without_another_entry() -> Iterator[None]:
    """A leader destroys a replica as soon as its own configuration lacks that replica."""

    def at_once(self: Orphans, node: NodeId, shard: ShardId, asking: ReplicaId) -> None:
        replica = self._host.replicas.get(shard)
        is_led = replica is not None and replica.led_term is not None
        if is_led and steps.is_left_out(replica.core.configuration, asking):
            self._host.send_control(node, peer.DestroyReplica(shard, asking))

    with patch.object(Orphans, "destroy_if_orphan", at_once):
        yield


@contextmanager
def incarnation_given_twice() -> Iterator[None]:
    """A new replica reuses the incarnation of a replica that has left."""

    def of_members(configuration: Any) -> Any:
        return max(map(steps.incarnation_of, configuration.members())) + 1

    with patch.object(steps, "next_incarnation", of_members):
        yield


RULES: dict[str, tuple[Callable[[MoveStory], None], Callable[[], AbstractContextManager[None]]]] = {
    "one more entry is committed before an end": (ask_before_anybody_knows, ended_without_another_entry),
    "nobody leaves before another votes": (move_once, MUTATIONS["dropped_before_another_votes"].plant),
    "an end is for one incarnation": (repeat_an_order, MUTATIONS["ended_by_shard"].plant),
    "a learner is a member": (ask_as_a_learner, MUTATIONS["learners_ended"].plant),
    "no vote without the log": (keep_the_learner_empty, MUTATIONS["votes_without_log"].plant),
    "no end without proof": (ask_before_anybody_knows, MUTATIONS["ended_without_proof"].plant),
    "no incarnation comes twice": (change_your_mind_twice, incarnation_given_twice),
}


@pytest.mark.parametrize(
    "is_broken", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["kept", "broken"]
)
@pytest.mark.parametrize("rule", RULES)
def test_a_schedule_goes_wrong_only_where_its_rule_is_broken(rule: str, is_broken: bool) -> None:
    schedule, broken = RULES[rule]
    if not is_broken:
        schedule(MoveStory())
        return
    with broken():
        story = MoveStory()
        with pytest.raises(AssertionError):
            schedule(story)
