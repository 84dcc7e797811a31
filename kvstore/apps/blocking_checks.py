"""Checks of threads that are made at the same time share a request."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from kvstore import forks
from kvstore.apps.limit_requests import Check, OnOutcome, Outcome, fitting
from kvstore.errors import KvError, Unavailable

HOLD_S: Final = 0.01
"""For so long a check waits for the answer to those before it, to leave with others."""

Send = Callable[[list[Check], OnOutcome, float], None]
"""Sends checks in one request, and tells the outcome of each as soon as it is known. It takes no more than so
many seconds."""


class _Waiter:
    __slots__ = ("check", "has_left", "limit_s", "outcome")

    def __init__(self, check: Check, limit_s: float) -> None:
        self.check = check
        self.limit_s = limit_s
        self.has_left = False
        self.outcome: Outcome | None = None


class BlockingChecks(forks.PerProcess):
    """One of the threads that wait carries the checks of all that have as much time as it has."""

    def __init__(self, send: Send) -> None:
        super().__init__()
        self._send = send
        self._on_fork()

    def _on_fork(self) -> None:
        """A child has nothing under way, whatever its parent had."""
        self._changed = threading.Condition(threading.Lock())
        self._waiting: list[_Waiter] = []
        self._busy_count = 0

    def ask(self, check: Check, limit_s: float) -> Mapping[str, Any]:
        """What the cluster says to one check. Raises the `KvError` it ended with."""
        self._notice_fork()
        mine = _Waiter(check, limit_s)
        deadline = time.monotonic() + limit_s
        with self._changed:
            self._waiting.append(mine)
            self._changed.wait_for(lambda: mine.has_left or not self._busy_count, HOLD_S)
            leaving = [] if mine.has_left else self._leave(mine)
        if leaving:
            self._carry(leaving)
        else:
            with self._changed:
                self._changed.wait_for(lambda: mine.outcome is not None, deadline - time.monotonic())
        if mine.outcome is None:
            raise Unavailable("no verdict in time")
        if isinstance(mine.outcome, KvError):
            raise mine.outcome
        return mine.outcome

    def _leave(self, leader: _Waiter) -> list[_Waiter]:
        alike = [each for each in self._waiting if each.limit_s == leader.limit_s and each is not leader]
        leaving = [leader, *alike]
        del leaving[fitting(each.check for each in leaving) :]
        for each in leaving:
            each.has_left = True
        self._waiting = [each for each in self._waiting if not each.has_left]
        self._busy_count += 1
        return leaving

    def _carry(self, leaving: list[_Waiter]) -> None:
        def on_outcome(number: int, outcome: Outcome) -> None:
            if leaving[number].outcome is None:
                leaving[number].outcome = outcome

        changed = self._changed
        error: KvError = Unavailable("no verdict in time")
        try:
            self._send([each.check for each in leaving], on_outcome, leaving[0].limit_s)
        except KvError as failure:
            error = failure
        finally:
            with changed:
                for number in range(len(leaving)):
                    on_outcome(number, error)
                self._busy_count -= 1
                changed.notify_all()
