"""Bugs in lock queues."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.store.locks.queue import Queue
from tests.sim.aim import Aim
from tests.sim.plant import planted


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
        return [*result[:2], order, *result[3:]] if result[1] else result

    with patch.object(Queue, "result_of", by_order):
        yield
