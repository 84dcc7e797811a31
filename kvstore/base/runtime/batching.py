"""Batches small writes, so that under load they share log entries, frames and syncs.

A log entry costs several times as much as one write in it. There are two mechanisms, and neither delays a
lone caller. `Batcher` collects writes for as long as each turn of the event loop brings more. `BatchGate`
holds new writes back while many earlier ones are unanswered.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from kvstore.base.runtime.protocols import Runtime

LINGER_S = 0.005
"""Work is postponed for at most this long because more keeps arriving."""
WRITES_MIN = 8
"""The writes of a batch are released together. A batch holds back new writes only while at least this
many of its own writes are unanswered."""
HOLD_S = 0.02
"""A batch holds back new writes for at most this long, in case one of its shards is slow."""

type _Done = Callable[[Any, BaseException | None], None]


class _Write(Protocol):
    done: _Done | None


class _Passes(Protocol):
    """The replica host or a `Batcher`. Both collect work, and then handle all of it in one run, called a
    pass."""

    runtime: Runtime
    is_pass_scheduled: bool
    pass_count: int
    work_count: int
    """The number of pieces of work that have arrived since the last pass."""


def when_quiet(passes: _Passes, run_pass: Callable[[], None], until: float, seen_count: int = 1) -> None:
    """Call `run_pass` once a turn of the event loop has brought no new work, or at `until`. Schedule this
    function with `call_soon` when the first piece of work arrives."""
    if passes.work_count > seen_count and passes.runtime.now() < until:
        passes.runtime.call_soon(when_quiet, passes, run_pass, until, passes.work_count)
    else:
        passes.is_pass_scheduled = False
        run_pass()


class Batcher[T]:
    """Collects the items that arrive in one turn of the event loop, and passes them to `send` as one list.
    With `wait_s`, it goes on collecting for up to that long, until a turn brings no new item."""

    def __init__(self, runtime: Runtime, send: Callable[[list[T]], object], wait_s: float = 0.0) -> None:
        self.runtime = runtime
        self.is_pass_scheduled = False
        self.pass_count = self.work_count = 0
        self._send = send
        self._wait_s = wait_s
        self._items: list[T] = []

    def add(self, item: T) -> None:
        if not self.is_pass_scheduled:
            self.is_pass_scheduled = True
            self.runtime.call_soon(when_quiet, self, self._run_pass, self.runtime.now() + self._wait_s)
        self._items.append(item)
        self.work_count += 1

    def _run_pass(self) -> None:
        self.pass_count += 1
        items, self._items, self.work_count = self._items, [], 0
        self._send(items)


@dataclass(slots=True, eq=False)
class _Batch:
    ends_at: float
    pass_count: int
    """The value of `_Passes.pass_count` when the batch began. New writes join the batch for as long as that
    count is unchanged."""
    open_count: int = 0


class BatchGate[W: _Write]:
    """Releases writes in batches, so that they share log entries. Without the gate, clients that
    are answered at different times would also send their next writes at different times, each in a small
    entry.

    While many writes of a batch are unanswered, new writes wait. They are released once there are twice as
    many waiting writes as unanswered writes, or after `HOLD_S` at the latest."""

    def __init__(self, passes: _Passes, dispatch: Callable[[W], None]) -> None:
        self._passes = passes
        self._dispatch = dispatch
        self._batch = _Batch(0.0, 0)
        self._waiting: list[W] = []

    def admit(self, write: W) -> None:
        batch, passes = self._batch, self._passes
        if batch.pass_count == passes.pass_count and not self._waiting:
            self._send(write)
            return
        self._waiting.append(write)
        left_s = batch.ends_at - passes.runtime.now()
        if left_s <= 0 or not self._holds_up(batch):
            self._release(batch)
        elif len(self._waiting) == 1:
            passes.runtime.call_later(left_s, self._release, batch)

    def _holds_up(self, batch: _Batch) -> bool:
        return batch.open_count >= WRITES_MIN and 2 * batch.open_count > len(self._waiting)

    def _release(self, batch: _Batch) -> None:
        """Start the next batch with the waiting writes, unless a newer batch has already replaced `batch`."""
        if batch is self._batch:
            self._batch = _Batch(self._passes.runtime.now() + HOLD_S, self._passes.pass_count)
            waiting, self._waiting = self._waiting, []
            for write in waiting:
                self._send(write)

    def _send(self, write: W) -> None:
        assert write.done is not None, "a write cannot be answered before it is dispatched"
        self._batch.open_count += 1
        write.done = partial(self._on_answer, self._batch, write.done)
        self._dispatch(write)

    def _on_answer(self, batch: _Batch, done: _Done, answer: Any, error: BaseException | None) -> None:
        batch.open_count -= 1
        if self._waiting and not self._holds_up(batch):
            self._release(batch)
        done(answer, error)
