"""Bugs in keeping older copies of a disk out of Raft."""

from collections.abc import Iterator
from itertools import count
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.node.rollback import answers, marks, rejoining
from kvstore.node.rollback.answers import Answers
from kvstore.node.rollback.log_ends import LogEnds
from kvstore.node.rollback.marks import Marks
from kvstore.node.rollback.rejoining import Rejoining
from kvstore.raft import Core
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

STORIES = "tests/sim/stories/repair/test_older_copies.py::"
ROLLBACKS = Aim("rollback", faults=(), clients=("registers",), nodes=3)


@planted(0, "a started node awaits no voter", aim=ROLLBACKS)
def started_node_awaits_nobody() -> Iterator[None]:
    with patch.object(Answers, "awaited", lambda *_: set()):
        yield


@planted(0, "a peer vouches for new files", aim=ROLLBACKS)
def new_files_are_vouched_for() -> Iterator[None]:
    init = Marks.__init__

    def in_the_old_place(self, host, recovered, place, silence_s):
        init(self, host, recovered, "anywhere", silence_s)

    with patch.object(Marks, "__init__", in_the_old_place):
        yield


@planted(0, "marks never rise", aim=ROLLBACKS)
def marks_never_rise() -> Iterator[None]:
    with patch.object(Marks, "_is_rise_due", lambda self: False):
        yield


@planted(
    0,
    "a word from before the start ends the wait",
    shown_by=STORIES + "test_a_copy_that_has_the_operators_word_does_not_vote",
    sign="the copy has voted",
)
def earlier_word_ends_the_wait() -> Iterator[None]:
    init = Rejoining.__init__

    with patch.object(Rejoining, "__init__", lambda *arguments: init(*arguments[:-1], None)):
        yield


@planted(
    0,
    "each use of a word begins another lineage",
    shown_by=STORIES + "test_a_copy_that_has_a_used_word_is_refused_until_the_operator_vouches_again",
    sign="counted twice",
)
def word_has_no_lineage() -> Iterator[None]:
    begin, lineages = Marks.begin_lineage, count(1)

    with patch.object(Marks, "begin_lineage", lambda self, _: begin(self, next(lineages))):
        yield


@planted(
    0,
    "a question that arrives late proves an older copy",
    shown_by=STORIES + "test_a_question_that_arrives_late_does_not_make_its_sender_an_older_copy",
    sign="the copy has voted",
)
def late_question_proves_a_copy() -> Iterator[None]:
    on_request = Rejoining._on_request

    def as_if_told(self, node, request):
        on_request(self, node, replace(request, told=self._marks.of(node)))

    with patch.object(Rejoining, "_on_request", as_if_told):
        yield


@planted(
    0,
    "a replica has no floor",
    shown_by=STORIES + "test_a_copy_votes_for_no_log_that_ends_before_one_that_it_was_told_of",
    sign="voted below its floor",
)
def replica_has_no_floor() -> Iterator[None]:
    with patch.object(rejoining, "floor_of", lambda *_: answers.NO_FLOOR):
        yield


@planted(
    0,
    "a started replica may vote in the term that it adopts",
    shown_by=STORIES + "test_a_copy_gives_no_second_vote_in_a_term",
    sign="voted twice",
)
def forgotten_vote_is_given_again() -> Iterator[None]:
    def with_a_free_vote(self, term):
        self.is_waiting = False
        self.become_follower(max(term, self.term), None)

    with patch.object(Core, "end_wait", with_a_free_vote):
        yield


@planted(
    0,
    "a serving majority ends the wait without a fence",
    shown_by=STORIES + "test_a_vote_that_a_copy_has_forgotten_elects_no_candidate_that_was_paused",
    sign="forgotten vote has elected",
)
def wait_ends_without_a_fence() -> Iterator[None]:
    with patch.object(LogEnds, "_has_fence", lambda *_: True):
        yield


@planted(
    0,
    "a copy does not look for the successor of a voter that has moved",
    shown_by=STORIES + "test_a_copy_awaits_all_nodes_if_one_of_its_voters_has_moved_away",
    sign="the copy has voted",
)
def moved_voter_counts_as_heard() -> Iterator[None]:
    awaited = Answers.awaited

    def without_peers(self, shard, core, peers, gone):
        return awaited(self, shard, core, (), gone)

    with patch.object(Answers, "awaited", without_peers):
        yield


@planted(
    0,
    "a peer vouches however long ago it has heard the node",
    shown_by=STORIES + "test_a_peer_that_left_an_idle_cluster_does_not_vouch_for_a_later_image",
    sign="older copy has voted",
)
def absent_peer_vouches() -> Iterator[None]:
    vouches = Marks.vouches

    def without_a_bound(self, node, heard):
        with patch.object(marks, "SLACK", 1 << 30):
            return vouches(self, node, heard)

    with patch.object(Marks, "vouches", without_a_bound):
        yield
