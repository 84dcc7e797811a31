"""Bugs in the queues of locks and semaphores."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.client.transport import probes
from kvstore.ports.etcd.service.queue_reads import QueueReads
from kvstore.store.locks.ops import WAIT
from kvstore.store.locks.queue import Queue
from kvstore.store.ops import OPS
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

SEMAPHORES = "tests/sim/stories/apps/test_semaphores.py::"
WAITS = "tests/sim/stories/apps/test_hung_waits.py::"
IN_ORDER = SEMAPHORES + "test_permits_go_to_the_waiters_in_order_whichever_holder_leaves"


@planted(44, "a lock expires after half of its TTL", aim=Aim(faults=(), clients=("locks",)))
def lock_ends_early() -> Iterator[None]:
    set_due = Queue.set_due

    def early(queue: Queue, order: int, entry: Any, due_ms: int) -> None:
        clock_ms = queue.batch.clock_ms
        set_due(queue, order, entry, clock_ms + max(1, (due_ms - clock_ms) // 2))

    with patch.object(Queue, "set_due", early):
        yield


@planted(
    44,
    "the fence is the order in the queue, which restarts when the queue is empty",
    aim=Aim(faults=(), clients=("locks",)),
)
def fence_begins_anew() -> Iterator[None]:
    result_of = Queue.result_of

    def by_order(queue: Queue, order: int, entry: Any) -> Any:
        result = result_of(queue, order, entry)
        return replace(result, fence=order) if result.holds else result

    with patch.object(Queue, "result_of", by_order):
        yield


@planted(44, "a semaphore admits one holder too many", shown_by=IN_ORDER, sign="too many holders")
def one_permit_too_many() -> Iterator[None]:
    with patch.object(Queue, "has_free_permit", property(lambda queue: queue.count <= queue.permits)):
        yield


@planted(44, "only the newest holder passes its permit on", shown_by=IN_ORDER, sign="first waiter")
def older_holder_keeps_its_permit() -> Iterator[None]:
    hand_over = Queue._hand_over

    def if_newest(queue: Queue, kind: int) -> None:
        if queue.entry(queue.holder) is None:
            hand_over(queue, kind)

    with patch.object(Queue, "_hand_over", if_newest):
        yield


@planted(
    44,
    "the latest caller decides how many permits a semaphore has",
    shown_by=SEMAPHORES + "test_a_caller_with_more_permits_does_not_get_in",
    sign="too many holders",
)
def permits_of_the_latest_caller() -> Iterator[None]:
    enter = OPS[WAIT]

    def resizing(batch: Any, op: Any) -> Any:
        queue = Queue(batch, op.name)
        queue.permits = op.permits
        queue._write_head()
        return enter.apply(batch, op)

    with patch.dict(OPS, {WAIT: enter._replace(apply=resizing)}):
        yield


@planted(
    44,
    "an administrator's stale fence frees the present holder",
    shown_by="tests/sim/stories/apps/test_freeing_locks.py::"
    "test_a_stale_fence_frees_nothing_and_a_retry_gets_the_first_answer",
    sign="a wrong fence",
)
def any_fence_frees() -> Iterator[None]:
    holder_with = Queue.holder_with
    with patch.object(Queue, "holder_with", lambda queue, fence: holder_with(queue, queue.fence())):
        yield


@planted(
    44,
    "a waiter for an etcd lock shares a read of the queue that is already under way",
    shown_by="tests/unit/ports/etcd/test_queues.py::test_a_waiter_does_not_share_a_read_that_began_before_it_came",
    sign="did not find itself",
)
def waiter_shares_an_earlier_read() -> Iterator[None]:
    read, latest = QueueReads.read, {}

    def sharing(reads: QueueReads, context: Any, key: bytes, range_end: bytes) -> Any:
        if (reads, key) not in latest or latest[reads, key].is_done:
            latest[reads, key] = read(reads, context, key, range_end)
        return latest[reads, key]

    with patch.object(QueueReads, "read", sharing):
        yield


@planted(
    44,
    "a waiter ignores a failed probe",
    shown_by=WAITS + "test_a_standby_takes_over_in_its_turn",
    sign="a standby leads",
)
def waiter_stays_at_a_hung_node() -> Iterator[None]:
    ask = probes.ask

    def always_passes(*arguments: Any) -> Any:
        return (yield from ask(*arguments))._replace(failure=None)

    with patch.object(probes, "ask", always_passes):
        yield


@planted(
    44,
    "a waiter hangs up before it has asked again",
    aim=Aim("holders", ("lost_majority",), ("patient",), nodes=3),
    sign="out of order",
)
def waiter_gives_up_its_place() -> Iterator[None]:
    with patch.object(probes.Probing, "_earlier", property(lambda _: None, lambda *_: None), create=True):
        yield
