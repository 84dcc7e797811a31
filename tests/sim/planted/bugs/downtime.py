"""Bugs in counting the time for which a cluster was stopped."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.node.replication import downtime
from kvstore.node.replication.downtime import Downtime
from kvstore.node.replication.outage_meter import OutageMeter
from kvstore.node.replication.replica import Replica
from kvstore.store import outage_spans
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

STOPPED = Aim(faults=("downtime",), clients=(), fault_s=1, nodes=3)
STORIES = "tests/sim/stories/replication/test_downtime.py::"


@planted(4, "time stands still while all nodes are stopped", aim=STOPPED, sign="ended in the downtime")
def downtime_not_counted() -> Iterator[None]:
    with patch.object(Downtime, "restore", lambda self, pairs: None):
        yield


@planted(4, "the voter with the latest wall clock sets the downtime", aim=STOPPED, sign="soon|ahead")
def largest_downtime_counts() -> Iterator[None]:
    with patch.object(downtime, "min", max, create=True):
        yield


@planted(4, "a leader serves before it has expired what is due", aim=STOPPED, sign="a read has shown it")
def serves_before_catching_up() -> Iterator[None]:
    with patch.object(Replica, "begin_catching_up", lambda self, until_ms: None):
        yield


@planted(0, "downtime ends the identities of retries", aim=STOPPED, sign="applied again")
def downtime_ends_identities() -> Iterator[None]:
    with patch.object(outage_spans, "ms_since", lambda spans, since_ms: 0):
        yield


@planted(0, "downtime counts against leases", aim=STOPPED, sign="a lease has ended")
def downtime_is_no_outage() -> Iterator[None]:
    begin_term = OutageMeter.begin_term

    def begin(meter: OutageMeter, machine: Any, clock_ms: int, *more: Any) -> None:
        meter.hear(clock_ms)
        begin_term(meter, machine, clock_ms, *more)

    with patch.object(OutageMeter, "begin_term", begin):
        yield


@planted(
    4,
    "a shard's first deadline is logged without its clock pair",
    shown_by=STORIES + "test_a_fresh_key_in_an_idle_shard_is_logged_with_its_pair",
    sign="ended early",
)
def first_deadline_without_pair() -> Iterator[None]:
    with patch.object(Downtime, "note_entries", lambda self, replica, entries: None):
        yield


@planted(
    4,
    "the children of a split know nothing of a downtime since the seal",
    shown_by=STORIES + "test_children_that_are_made_after_the_downtime_count_it",
    sign="expired key was shown",
)
def children_forget_downtime() -> Iterator[None]:
    with patch.object(Downtime, "inherit", lambda self, child, parent: None):
        yield
