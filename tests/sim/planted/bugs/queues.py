"""Bugs in work queues."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.service.coordination.queue_takes import Lines, Taking
from kvstore.service.coordination.queues import Queue
from kvstore.store.queues.layout import Hold, Summary, decoded
from kvstore.store.queues.ops import Cancel
from kvstore.store.queues.stored import StoredQueue
from kvstore.store.txn import apply as txn
from kvstore.store.txn.intents import Intents
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/apps/test_queues.py::test_"
CROWD = TESTS + "the_checker_accepts_a_crowd_that_loses_its_leader"
JOBS = "tests/sim/stories/apps/test_queue_transactions.py::test_"
TURNS = "tests/sim/stories/apps/test_queue_turns.py::test_"
WAITING = "tests/sim/stories/apps/test_waiting_jobs.py::test_"
TOTAL = JOBS + "the_total_is_exact_after_kills_and_a_split"


@planted(0, "a hold ends after a tenth of its TTL", shown_by=CROWD, sign="two holders")
def item_comes_back_early() -> Iterator[None]:
    write_hold = StoredQueue.write_hold

    def early(queue: StoredQueue, item_id: int, hold: Hold, old_due_ms: int | None) -> None:
        write_hold(queue, item_id, replace(hold, due_ms=hold.due_ms - hold.ttl_ms * 9 // 10), old_due_ms)

    with patch.object(StoredQueue, "write_hold", early):
        yield


@planted(0, "an item that comes back is deleted", shown_by=CROWD, sign="is lost")
def returned_item_is_dropped() -> Iterator[None]:
    due = StoredQueue.due

    def dropping(queue: StoredQueue, count: int) -> Any:
        for item_id, hold in due(queue, count):
            queue.delete(item_id, hold.due_ms)
        return iter(())

    with patch.object(StoredQueue, "due", dropping):
        yield


@planted(0, "a put loses its identity", shown_by=CROWD, sign="was put")
def retried_enqueue_runs_again() -> Iterator[None]:
    write = Queue.write

    def anonymous(queue: Queue, op: Any, identity: Any, deadline: float) -> Any:
        return write(queue, op, None if hasattr(op, "value") else identity, deadline)

    with patch.object(Queue, "write", anonymous):
        yield


@planted(
    0,
    "any token of an item acknowledges it",
    shown_by=TESTS + "an_item_comes_back_after_its_ttl_and_its_old_token_is_refused",
)
def late_ack_is_accepted() -> Iterator[None]:
    def any_hold(queue: StoredQueue, op: Any) -> Hold | None:
        return decoded(queue.read(queue.keys.hold(op.item_id)), Hold)

    with patch.object(StoredQueue, "hold_of", any_hold):
        yield


@planted(
    0,
    "a take goes on after its caller has left",
    shown_by=TESTS + "a_take_whose_caller_has_left_loses_nothing",
    sign="caller that has left",
)
def take_outlives_its_caller() -> Iterator[None]:
    with patch.object(Taking, "abandon", lambda taking: None):
        yield


@planted(
    0,
    "the retry of a take does not confirm its hold",
    shown_by=TESTS + "an_abandoned_take_does_not_release_the_item_that_its_retry_holds",
    sign="two workers",
)
def retried_take_is_unconfirmed() -> Iterator[None]:
    async def nothing(*_: Any) -> int:
        return 0

    with patch.object(Queue, "extend", nothing):
        yield


@planted(0, "a put wakes all waiting takes", shown_by=TESTS + "a_put_wakes_one_waiting_take_at_each_node")
def takes_fight_over_the_head() -> Iterator[None]:
    ready_count = Lines._ready_count

    async def everybody(lines: Lines, key: bytes, line: Any) -> int:
        return await ready_count(lines, key, line) and len(line)

    with patch.object(Lines, "_ready_count", everybody):
        yield


@planted(0, "a transaction commits although its hold has ended", shown_by=TOTAL, sign="was ordered")
def lost_hold_commits() -> Iterator[None]:
    with patch.object(txn, "_lost_item", lambda *_: None):
        yield


@planted(
    0,
    "a take ignores a prepared acknowledgement",
    shown_by=JOBS + "a_hold_outlives_its_ttl_while_its_acknowledgement_is_undecided",
    sign="a pinned item is delivered",
)
def pinned_item_is_redelivered() -> Iterator[None]:
    with patch.object(Intents, "written_under", lambda *_: []):
        yield


@planted(
    0,
    "every redelivery goes ahead of fresh items",
    shown_by=JOBS + "a_job_that_always_fails_lets_the_next_one_run",
    sign="fresh items starve",
)
def failing_jobs_never_take_turns() -> Iterator[None]:
    with patch.object(Hold, "takes_turns", False):
        yield


@planted(
    0,
    "a cancel ignores a prepared acknowledgement",
    shown_by=TURNS + "a_cancel_waits_for_a_prepared_acknowledgement",
)
def pinned_item_is_cancelled() -> Iterator[None]:
    with patch.object(Cancel, "is_blocked", lambda *_: False):
        yield


@planted(
    0,
    "a take does not skip the ids of cancelled items",
    shown_by=WAITING + "takes_and_counts_pass_over_cancelled_items",
    sign="a gap hides",
)
def take_stops_at_a_gap() -> Iterator[None]:
    with patch.object(StoredQueue, "fresh_ids", lambda _, first_id, count: [first_id]):
        yield


@planted(
    0,
    "the summary counts cancelled items",
    shown_by=WAITING + "takes_and_counts_pass_over_cancelled_items",
    sign="cancelled items count",
)
def gaps_are_counted() -> Iterator[None]:
    with patch.object(Summary, "fresh_count", property(lambda summary: summary.next_id - summary.first_id)):
        yield


@planted(
    0,
    "a cancel of an unstarted item deletes any",
    shown_by=WAITING + "a_cancel_of_an_unstarted_item_spares_every_job_that_has_begun",
    sign="counts as kept from running",
)
def started_job_counts_as_unstarted() -> Iterator[None]:
    cancel = Queue.cancel
    with patch.object(
        Queue, "cancel", lambda queue, item_id, **_: cancel(queue, item_id, if_unstarted=False)
    ):
        yield


@planted(
    0,
    "a cancel loses its identity",
    shown_by=WAITING + "a_retried_cancel_gets_its_first_answer_from_the_next_leader",
    sign="a retry denies",
)
def retried_cancel_runs_again() -> Iterator[None]:
    write = Queue.write

    def anonymous(queue: Queue, op: Any, identity: Any, deadline: float) -> Any:
        return write(queue, op, None if isinstance(op, Cancel) else identity, deadline)

    with patch.object(Queue, "write", anonymous):
        yield


@planted(
    0,
    "a turn loses its identity",
    shown_by=TURNS + "a_retried_turn_gets_the_same_items_and_a_withdrawn_one_costs_no_delivery",
)
def retried_turn_runs_again() -> Iterator[None]:
    write_all = Queue.write_all

    def anonymous(queue: Queue, ops: Any, identity: Any, deadline: float) -> Any:
        return write_all(queue, ops, None if len(ops) > 1 else identity, deadline)

    with patch.object(Queue, "write_all", anonymous):
        yield


@planted(0, "the clock of a quiet queue is not saved", shown_by=TURNS + "a_delay_goes_on_after_a_restart")
def restart_begins_a_delay_again() -> Iterator[None]:
    with patch("kvstore.node.replication.replica.has_queues", lambda _: False):
        yield


@planted(
    0,
    "a hold that ran out while the store was closed uses up a delivery",
    shown_by="tests/sim/stories/backup/test_held_jobs.py::test_after_a_cancelled_switchover",
    sign="a good job is given up",
)
def closed_store_buries_jobs() -> Iterator[None]:
    with patch("kvstore.store.queues.layout.Hold.run_out", lambda hold, _: hold):
        yield
