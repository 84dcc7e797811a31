"""Bugs in serving the clients of a node without a replica."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.flow.write_queue import WriteQueues
from kvstore.node.replication.routing.held_reads import HeldReads
from kvstore.node.replication.routing.held_replies import HeldReplies
from kvstore.node.replication.routing.router import Router
from tests.sim.planted.plant import planted

STORIES = "tests/sim/stories/replication/test_forwarding.py::"


@planted(
    0,
    "a node without a replica waits for a frozen leader",
    shown_by=STORIES + "test_a_lone_read_finds_the_successor_of_a_silent_leader",
    sign="the read follows the leader",
)
def leader_never_probed() -> Iterator[None]:
    with patch.object(Router, "_probe", lambda *_: None):
        yield


@planted(
    0,
    "large answers are sent into a full link",
    shown_by=STORIES + "test_large_answers_wait_for_room_on_the_link",
    sign="replies are lost",
)
def reads_never_held() -> Iterator[None]:
    with patch.object(HeldReads, "is_backed_up", False):
        yield


@planted(
    0,
    "the answer to a write is forgotten when a full link drops it",
    shown_by=STORIES + "test_large_answers_to_writes_outlast_a_full_link",
    sign="replies are lost",
)
def replies_never_held() -> Iterator[None]:
    with patch.object(HeldReplies, "hold", lambda *_: None):
        yield


@planted(
    0,
    "a write that a leader's queue has refused is logged all the same",
    shown_by="tests/sim/stories/service/test_overload.py::"
    "test_at_five_times_the_capacity_most_of_it_is_used_and_refused_writes_are_absent",
)
def refused_write_is_sent() -> Iterator[None]:
    refuse = WriteQueues._refuse

    def refuse_and_log(self, call, error):
        refuse(self, call, error)
        self._host.propose(self._host.replicas[call.shard], call, has_waited=True)

    with patch.object(WriteQueues, "_refuse", refuse_and_log):
        yield
