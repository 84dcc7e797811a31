"""Decides when waiting calls become a batch: at the end of their turn, unless many others are unanswered."""

from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.batching import HOLD_S
from kvstore.base.runtime.protocols import Runtime
from kvstore.ports.etcd.fast_path.calls import Operation

BATCH_CALLS_MAX: Final = 64
BUSY_CALLS: Final = 4
"""While this many calls are unanswered, new ones wait for those answers, or for `HOLD_S` at most."""
URGENT_S: Final = 5 * HOLD_S
"""A call with a shorter timeout ends that wait."""


class BatchQueue:
    def __init__(self, runtime: Runtime, send: Callable[[list[Operation]], None]) -> None:
        self._runtime = runtime
        self._send = send
        self._waiting: list[Operation] = []
        self._unanswered_count = 0

    def add(self, operation: Operation) -> None:
        waiting = self._waiting
        waiting.append(operation)
        is_urgent = operation.fast.deadline - operation.fast.started_s < URGENT_S
        if len(waiting) == 1 and self._unanswered_count >= BUSY_CALLS and not is_urgent:
            self._runtime.call_later(HOLD_S, self._flush, waiting)
        elif is_urgent or len(waiting) in (1, BATCH_CALLS_MAX):
            self._runtime.call_soon(self._flush, waiting)

    def flush(self) -> None:
        self._flush(self._waiting)

    def on_answered(self, count: int) -> None:
        """The sender must report each operation once."""
        self._unanswered_count -= count
        if self._waiting and self._unanswered_count < BUSY_CALLS:
            self._runtime.call_soon(self._flush, self._waiting)

    def _flush(self, waiting: list[Operation]) -> None:
        """Does nothing if these operations have been sent."""
        if waiting is self._waiting:
            self._waiting = []
            self._unanswered_count += len(waiting)
            for start in range(0, len(waiting), BATCH_CALLS_MAX):
                self._send(waiting[start : start + BATCH_CALLS_MAX])
