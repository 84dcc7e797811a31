"""Bugs in the promises that let followers replace a leader whose link is down."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.replication import failover, leader_lease
from kvstore.node.replication.failover import Failover
from kvstore.node.replication.leader_lease import LeaderLease
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.ticks import Ticks
from kvstore.raft import Core
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

STORIES = "tests/sim/stories/replication/test_failover.py::"
RESETS = Aim(faults=("reset_leader",), clients=("registers", "probers"), nodes=3)


@planted(39, "a follower without a link does not wait for its promise", aim=RESETS)
def promise_not_awaited() -> Iterator[None]:
    with patch.object(Failover, "_promise_left_s", lambda self, replica: 0.0):
        yield


@planted(39, "a leader uses its lease without asking for a promise", aim=RESETS)
def promise_not_asked() -> Iterator[None]:
    with patch.object(LeaderLease, "promise_ms", lambda self, now: 0):
        yield


@planted(
    39,
    "a leader asks for no promise once its lease is unused, although earlier rounds may still give one",
    shown_by=STORIES + "test_an_answer_to_a_later_round_promises_enough_for_a_lost_one",
    sign="stale read",
)
def promise_ends_with_the_use() -> Iterator[None]:
    ask = LeaderLease.promise_ms
    with patch.object(
        LeaderLease, "promise_ms", lambda self, now: ask(self, now) * (now < self.in_use_until)
    ):
        yield


@planted(
    39,
    "a message that names no promise is taken to ask for none",
    shown_by=STORIES + "test_a_message_that_names_no_promise_gets_the_whole_one",
    sign="stale read",
)
def unnamed_promise_is_none() -> Iterator[None]:
    promise = Failover.promise
    with patch.object(
        Failover, "promise", lambda self, replica, ms, now: promise(self, replica, ms or 0, now)
    ):
        yield


@planted(
    39,
    "a promise replaces the earlier ones",
    shown_by=STORIES + "test_a_late_message_shortens_no_promise",
    sign="stale read",
)
def last_promise_counts() -> Iterator[None]:
    promise = Failover.promise

    def replace(self: Failover, replica: Replica, promise_ms: int | None, now: float) -> None:
        replica.promised_until = 0.0
        promise(self, replica, promise_ms, now)

    with patch.object(Failover, "promise", replace):
        yield


@planted(
    39,
    "the timer of an earlier promise ends a later one",
    shown_by=STORIES + "test_a_promise_between_two_resets_is_kept",
    sign="stale read",
)
def takeover_survives_a_promise() -> Iterator[None]:
    promise = Failover.promise

    def keep(self: Failover, replica: Replica, promise_ms: int | None, now: float) -> None:
        takeovers = dict(self._takeovers)
        promise(self, replica, promise_ms, now)
        self._takeovers = takeovers

    with patch.object(Failover, "promise", keep):
        yield


@planted(
    39,
    "a broken link ends the wait after a restart",
    shown_by=STORIES + "test_a_restarted_follower_is_not_released_from_a_promise_that_it_forgot",
    sign="stale read",
)
def released_right_after_restart() -> Iterator[None]:
    def release(self: Core) -> None:
        self.is_released, self.ticks = True, max(self.ticks, self.settings.election_ticks_min)

    with patch.object(Core, "release", release):
        yield


@planted(
    6,
    "a promise has no margin for clock drift",
    shown_by=STORIES + "test_a_promise_outlasts_the_lease_of_a_leader_with_a_slow_clock",
    sign="stale read",
)
def promise_without_margin() -> Iterator[None]:
    with patch.object(leader_lease, "SLOWEST_PACE", 1.0):
        yield


@planted(
    6,
    "promises are measured by a clock that may jump",
    shown_by=STORIES + "test_a_clock_that_jumps_shortens_no_promise",
    sign="stale read",
)
def promise_by_a_jumping_clock() -> Iterator[None]:
    with patch.object(Ticks, "steady_at", lambda self, now: now):
        yield


@planted(
    21,
    "followers campaign before a reset link can be dialled again",
    shown_by=STORIES + "test_links_that_are_dialled_again_at_once_depose_no_leader",
    sign="the leader was deposed",
)
def campaign_before_the_redial() -> Iterator[None]:
    with patch.object(failover, "REDIAL_S", 0.0):
        yield
