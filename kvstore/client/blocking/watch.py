"""Watches of the blocking client."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvstore.base.forks import now_s
from kvstore.base.interruptions import Latch
from kvstore.client.base.watch import BaseWatch, Effect
from kvstore.client.blocking.driver import Driver, event
from kvstore.client.blocking.http import Stream
from kvstore.client.changes import Change, elected
from kvstore.client.results import Leader
from kvstore.client.transport import probes
from kvstore.client.transport.exchange import (
    CLIENT_CLOSED,
    CLOSED,
    Event,
    Failure,
    Fault,
    Open,
    Receive,
    Send,
    Sleep,
)
from kvstore.client.watching import Emit, Watched, WatchOptions, optional_seconds
from kvstore.errors import KvError, Unavailable

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class _OutOfTime(Exception):
    """The caller's timeout has passed. The next call resumes the unfinished wait."""


class Watch(BaseWatch[Stream], Iterator[Change]):
    """An iterator of changes: `for change in kv.watch(...)`. The watch has begun when `watch` returns.
    `with kv.watch(...) as changes:` closes it after the block.

    It survives failures of nodes and connections without gaps or duplicates (`docs/reference/client.md`). One
    thread iterates; any thread may `close()` it."""

    _driver: Driver

    def __init__(
        self,
        driver: Driver,
        what: Watched,
        terms: WatchOptions,
        *,
        timeout: Duration | None,
        has_progress: bool,
    ) -> None:
        super().__init__(driver, what, terms, timeout=timeout, has_progress=has_progress)
        self._closed = Latch()

    def _start(self) -> None:
        try:
            self.begin()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Watch:
        self._start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def begin(self) -> None:
        """Raise Unavailable if the watch is closed. Otherwise it has begun already."""
        while not (self._is_begun or self._ready or self._closed.is_set()):
            self._advance(math.inf)
        if self._closed.is_set():
            raise Unavailable("the watch is closed")
        self._drop_progress()

    def close(self) -> None:
        """Stop the watch, which ends the iteration, also in another thread."""
        self._closed.set()
        self._close_stream()

    def __next__(self) -> Change:
        change = self.next(self._idle_s)
        if change is None:
            raise StopIteration
        return change

    def next(self, timeout: Duration | None = None) -> Change | None:
        """Return the next change, or None if the watch is closed or no change came within `timeout` seconds.

        Raises:
            Compacted: the history after the position is gone, and the watch has `resync=False`.
            Unavailable: no node could be reached in time."""
        left_s = optional_seconds(timeout)
        deadline = math.inf if left_s is None else now_s() + left_s
        while True:
            self._drop_progress()
            if self._closed.is_set():
                return None
            if self._ready:
                break
            try:
                self._advance(deadline)
            except _OutOfTime:
                return None
        return self._pop_change()

    def _advance(self, deadline: float) -> None:
        """Perform the I/O that the watch's state machine (`watching.py`) has asked for, and pass it the
        outcome. Raises _OutOfTime if the caller's deadline comes first."""
        if self._driver.pool.is_closed:
            self.close()
            raise Unavailable(CLOSED.detail, reason=CLIENT_CLOSED)
        self._reader.enter()
        try:
            happened = None if self._effect is None else self._perform(self._effect, deadline)
            with self._driver.lock:
                self._step(happened)
        except _OutOfTime:
            raise
        except KvError:
            self.close()
            raise
        except BaseException:
            # An interruption may have lost received bytes, or ended the plan. So the next call begins anew.
            self._plan = self._effect = None
            self._close_stream()
            raise
        finally:
            self._reader.process = None

    def _perform(self, effect: Effect, deadline: float) -> Event:
        match effect:
            case Emit():
                return event()
            case Sleep():
                self._close_stream()
                self._closed.wait(max(0.0, min(self._until, deadline) - now_s()))
                return self._unless_over(deadline, event())
            case Receive():
                return self._receive(deadline)
            case Open():
                self._close_stream()
                reply, self._stream = self._driver.pool.open(effect)
                if self._closed.is_set():
                    self._close_stream()
                return event(reply)
            case Send() if effect.request.target == probes.READY.target:
                return self._driver.perform(effect)
            case _:
                self._close_stream()
                return self._driver.perform(effect)

    def _receive(self, deadline: float) -> Event:
        stream = self._stream
        if stream is None:
            return event(Failure(Fault.LOST, "closed"))
        outcome = stream.receive(max(0.0, min(self._until, deadline) - now_s()))
        if isinstance(outcome, Failure):
            if outcome.fault is Fault.TIMED_OUT:
                return self._unless_over(deadline, event(outcome))
            self._close_stream()
        return event(outcome)

    def _unless_over(self, deadline: float, happened: Event) -> Event:
        if deadline < self._until and now_s() >= deadline - 0.001:
            raise _OutOfTime
        return happened


class Observed(Iterator[Leader | None]):
    """Yields the leader of an election, now and after every change; None while it has no leader."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    def __enter__(self) -> Observed:
        self._watch.begin()
        return self

    def __exit__(self, *exception: object) -> None:
        self._watch.close()

    def __next__(self) -> Leader | None:
        return elected(self._watch.__next__())

    def close(self) -> None:
        self._watch.close()
