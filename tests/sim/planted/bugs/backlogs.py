"""Bugs that let a backlog of committed entries stop a shard, or end a lease."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.leases.expiry import Expiry
from kvstore.node.leases.renewals import Renewals
from kvstore.node.replication.line import Missed
from kvstore.node.replication.overload import Overload
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.succession import Succession
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim, sick

EXPIRY = "tests/sim/stories/replication/test_expiry_in_backlogs.py::"
LINES = "tests/sim/stories/replication/test_lines.py::"
WAITS = "wait for the backlog"


@planted(0, "followers do not report their apply delay", aim=sick("slow_apply"), sign=WAITS)
def apply_delay_not_reported() -> Iterator[None]:
    with patch.object(Succession, "report_ms", lambda self, follower: 0):
        yield


@planted(0, "a slow winner of an election keeps leading", aim=sick("slow_apply"), sign=WAITS)
def slow_leader_stays() -> Iterator[None]:
    with patch.object(Succession, "hand_over_if_slow", lambda self, replica: None):
        yield


@planted(
    0,
    "expiry waits for an empty backlog",
    aim=Aim("holders", ("slow_apply",), ("dead",), nodes=3),
    sign="still has its hold",
)
def expiry_waits_for_backlog() -> Iterator[None]:
    is_due = Expiry._is_due

    def only_when_all_is_applied(self: Expiry, replica: Replica, now: float) -> bool:
        return replica.machine.applied >= replica.committed_until and is_due(self, replica, now)

    with patch.object(Expiry, "_is_due", only_when_all_is_applied):
        yield


@planted(
    0,
    "expiry overtakes a renewal at another node",
    shown_by=EXPIRY + "test_so_does_one_that_waits_at_a_follower",
    sign="overtaken a renewal",
)
def renewals_not_announced() -> Iterator[None]:
    on_notice = Renewals._on_notice

    def only_own(self: Renewals, node, notice) -> None:
        if node == self._host.me:
            on_notice(self, node, notice)

    with patch.object(Renewals, "_on_notice", only_own):
        yield


@planted(
    0,
    "an overloaded leader logs every write",
    shown_by=LINES + "test_at_five_times_the_load_most_of_the_capacity_is_used_and_no_backlog_is_left",
    sign="too few finish in time",
)
def no_write_waits() -> Iterator[None]:
    with patch.object(Overload, "holds", lambda *_: False):
        yield


@planted(
    0,
    "writes are refused before any has missed its deadline",
    shown_by=LINES + "test_a_burst_that_just_fits_into_its_deadline_is_served_whole_and_in_order",
    sign="refused or reordered",
)
def refused_too_soon() -> Iterator[None]:
    with patch.object(Missed, "concerns", lambda *_: True):
        yield
