"""Bugs that let a backlog of committed entries stop a shard, or end a lease."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.flow import rules
from kvstore.node.flow.shedding import LoadShedding
from kvstore.node.flow.write_queue import WriteQueue, WriteQueues
from kvstore.node.leases.expiry import Expiry
from kvstore.node.leases.renewals import Renewals
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.forwarding import ForwardReceiver
from kvstore.node.replication.succession import Succession
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim, sick

EXPIRY = "tests/sim/stories/replication/test_expiry_in_backlogs.py::"
QUEUE = "tests/sim/stories/replication/test_write_queue.py::"
SUCCESSION = "tests/sim/stories/replication/test_succession.py::"
WAITS = "wait for the backlog"


@planted(
    0,
    "followers do not report their apply delay",
    shown_by=SUCCESSION + "test_equally_slow_replicas_do_not_pass_the_leadership_around",
    sign="passed around",
)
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
    shown_by=QUEUE + "test_at_five_times_the_load_most_of_the_capacity_is_used_and_no_backlog_is_left",
    sign="too few finish in time",
)
def no_write_waits() -> Iterator[None]:
    with patch.object(WriteQueues, "takes", lambda *_: False):
        yield


@planted(
    0,
    "writes are refused although they could finish in time",
    shown_by=QUEUE + "test_a_burst_that_just_fits_into_its_deadline_is_served_whole_and_in_order",
    sign="refused or reordered",
)
def refused_too_soon() -> Iterator[None]:
    with patch.object(rules, "RESERVE_S", 60.0):
        yield


@planted(
    0,
    "a write is logged after its deadline",
    shown_by=QUEUE + "test_a_later_step_of_a_batch_is_not_logged_after_the_deadline",
    sign="logged after its deadline",
)
def late_write_is_logged() -> Iterator[None]:
    with patch.object(rules, "is_unwanted", lambda *_: False):
        yield


@planted(
    0,
    "a leader does not learn that the caller of a forwarded write has left",
    shown_by=QUEUE + "test_the_put_of_a_caller_that_has_left_stays_out_of_the_log",
    sign="a caller that left",
)
def write_not_withdrawn() -> Iterator[None]:
    with patch.object(ForwardReceiver, "_on_withdraw", lambda *_: None):
        yield


@planted(
    0,
    "writes that pass the queue keep it waiting for ever",
    shown_by=QUEUE + "test_writes_that_pass_and_keep_the_log_full_starve_no_put",
    sign="puts are starved",
)
def queue_starves() -> Iterator[None]:
    with patch.object(WriteQueue, "passed_bytes", property(lambda _: 0, lambda *_: None), create=True):
        yield


@planted(
    0,
    "a follower builds every batch for a leader that refuses them",
    shown_by=QUEUE + "test_a_follower_refuses_most_batches_unbuilt_and_the_shard_stays_busy",
    sign="built in vain",
)
def nothing_is_shed() -> Iterator[None]:
    with patch.object(LoadShedding, "note_refusal", lambda *_: None):
        yield
