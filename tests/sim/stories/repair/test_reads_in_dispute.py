"""While replicas are in dispute, linearizable reads get the leader's answer at every node and port."""

from unittest.mock import patch

import pytest

from kvstore.node.scrub.scrubber import Scrubber
from kvstore.ports.etcd.service.ranges import Ranges
from kvstore.store.format.keys import HEAD
from kvstore.types import NodeId
from tests.sim.stages.etcd_ports import Stage
from tests.sim.stages.redis_stages import Sent, bulk
from tests.sim.stages.rotting import Rotting
from tests.sim.stages.script import N1, N2, N3
from tests.sim.world.bad_blocks import RIGHT, WRONG

ALL = N1, N2, N3
slow = pytest.mark.slow


class Story(Stage, Rotting):
    """Each port has written a value. n1 leads, and n2 holds those values falsified."""

    def __init__(self) -> None:
        super().__init__()
        self.put(N1, "cold", RIGHT.decode())
        self.call(N1, "Put", key=b"cold", value=RIGHT)
        self.redis(N1, b"SET", b"cold", RIGHT)
        self.run(1.0)
        self.world.after_event = lambda: None  # The simulator would find the difference first.
        machine = self.replica(N2).machine
        heads = machine.engine.scan(HEAD, HEAD + b"\xff\xff")
        machine.engine.write({key: head.replace(RIGHT, WRONG) for key, head in heads})
        machine.clear_caches()

    def redis(self, node: NodeId, *words: bytes) -> bytes:
        sent = Sent(self, node, [list(words)], 0)
        self.run_until(lambda: sent.is_done, 5.0, "the command is answered")
        return sent.replies[0]

    def dispute(self) -> None:
        """Compares the replicas while n3 is away, so that no majority agrees."""
        self.part(N3)
        self.verify()
        assert [self.replica(node).is_disputed for node in ALL] == [True, True, False]


def test_a_disputed_follower_answers_no_linearizable_read_on_any_port() -> None:
    story = Story()
    story.dispute()
    assert story.value(N2, "cold") == RIGHT.decode(), "two answers"
    assert story.value(N2, "cold", "lease") == RIGHT.decode()
    assert story.call(N2, "Range", key=b"cold").kvs[0].value == RIGHT
    assert story.redis(N2, b"GET", b"cold") == bulk(RIGHT.decode())
    assert story.value(N2, "cold", "stale") == WRONG.decode(), "the operator cannot see what n2 has"
    assert story.call(N2, "Range", key=b"cold", serializable=True).kvs[0].value == WRONG


@slow
def test_all_nodes_agree_after_a_voter_has_caught_up_by_a_snapshot() -> None:
    story = Story()
    story.kill(N3)
    story.fill(N1, 3)
    story.run(1.0)
    story.flush()
    story.restart(N3)
    story.run_until(lambda: story.replica(N2).is_disputed, 30.0, "the dispute")
    story.run(1.0)
    assert [story.value(node, "cold") for node in ALL] == [RIGHT.decode()] * 3


@slow
def test_a_follower_that_was_not_compared_leaves_reads_to_a_disputed_leader() -> None:
    story = Story()
    story.lead(N2, 0)
    story.dispute()
    with patch.object(Scrubber, "note_verdict"):
        story.mend()
        story.run(2.0)
        assert (story.leader(), story.replica(N3).is_disputed) == (N2, False)
        assert [story.value(node, "cold") for node in ALL] == [WRONG.decode()] * 3


@slow
def test_a_read_that_waits_at_a_follower_moves_to_the_leader_when_a_dispute_begins() -> None:
    story = Story()
    waiting = story.send(N2, "GET", "/v1/kv/cold?wait=20s", headers={"If-None-Match": "*"})
    story.run(0.1)
    assert len(story.replica(N2).read_waiters) == 1
    story.dispute()
    story.run(0.1)
    assert [len(story.replica(node).read_waiters) for node in (N1, N2)] == [1, 0]
    story.ask(N1, "DELETE", "/v1/kv/cold")
    story.run_until(lambda: waiting.is_done, 1.0, "the wait ends")
    assert waiting.status == 404


@slow
@pytest.mark.parametrize("name", ["Range", "RangeStream"])
@pytest.mark.parametrize("is_serializable", [False, True])
def test_the_later_pages_of_a_range_come_from_the_same_side(name: str, is_serializable: bool) -> None:
    story = Story()
    for number in range(12):
        story.call(N1, "Put", key=b"b%d" % number, value=bytes(900_000))
    story.dispute()
    with patch.object(Ranges, "page", autospec=True, side_effect=Ranges.page) as page:
        call = story.begin(N2, name, range_end=b"d", serializable=is_serializable)
        story.run_until(lambda: call.is_ended, 10.0, "the call ends")
    assert page.called
    last = call.result() if name == "Range" else call.messages[-1].range_response
    assert last.kvs[-1].value == (WRONG if is_serializable else RIGHT)
