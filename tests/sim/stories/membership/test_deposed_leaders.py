"""A leader steps down at a message. Work for a leader that arrives before the host's next pass
must not stop the node."""

import pytest

from kvstore.raft.messages import VoteRequest
from kvstore.types import node_of
from kvstore.wire import peer
from tests.sim.stages.move_story import MoveStory
from tests.sim.stages.rebuild_story import SHARD


@pytest.mark.parametrize("work", ["transfer", "stop", "full disk", "refused learner"])
def test_a_leader_that_was_just_deposed_drops_its_work(work):
    story = MoveStory()
    story.set_placement(story.goal)
    story.until(lambda: bool(story.configuration().learners))
    node = story.leader().node
    replica, handlers = node.host.replicas[SHARD], node.host.frames.handlers
    core = replica.core
    rival, [learner] = min({*core.configuration.voters} - {core.me}), core.configuration.learners

    def receive(sender, message):
        handlers[type(message)](node_of(sender), message)

    vote = VoteRequest(rival, core.me, core.term + 1, 0, 0, is_pre_vote=False, is_transfer=True)
    receive(rival, peer.RaftMessages(SHARD, (vote,)))
    assert (core.is_leader, replica.led_term) == (False, None)
    match work:
        case "transfer":
            receive(rival, peer.TransferRequest(0, SHARD, node_of(rival)))
        case "stop":
            node.transfers.hand_over()
        case "full disk":
            node.disk._full_nodes.on_measured(True)
            node.disk._full_nodes.on_measured(False)
        case "refused learner":
            receive(learner, peer.CreateRefused(SHARD, learner))
    assert core.transfer_target is None
    story.until(story.is_over)
