"""Checks of one event loop that are made at the same time share a request."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from kvstore import forks
from kvstore.apps.limit_requests import CHECKS_MAX, Check, OnOutcome, Outcome, fitting
from kvstore.errors import Unavailable

HOLD_S: Final = 0.01
"""For so long checks wait for the answer to those before them, to leave together."""

Send = Callable[[list[Check], OnOutcome], Awaitable[None]]
"""Sends checks in one request, and tells the outcome of each as soon as it is known."""


class AsyncChecks(forks.PerProcess):
    def __init__(self, send: Send) -> None:
        super().__init__()
        self._send = send
        self._on_fork()

    def _on_fork(self) -> None:
        """A child has nothing under way, whatever its parent had."""
        self._waiting: list[tuple[Check, asyncio.Future[Outcome | Exception]]] = []
        self._busy_count = 0
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = set[asyncio.Task[None]]()

    async def ask(self, check: Check) -> Mapping[str, Any]:
        """What the cluster says to one check. Raises the error that it ended with."""
        self._notice_fork()
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[Outcome | Exception] = loop.create_future()
        self._waiting.append((check, waiter))
        if len(self._waiting) == 1:
            # Those that are made in this pass of the loop go with it.
            self._timer = loop.call_later(HOLD_S, self._leave) if self._busy_count else None
            if self._timer is None:
                loop.call_soon(self._leave)
        elif len(self._waiting) >= CHECKS_MAX:
            self._leave()
        outcome = await waiter
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _leave(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        waiting, self._waiting = [each for each in self._waiting if not each[1].done()], []
        while waiting:
            count = fitting(check for check, _ in waiting)
            leaving, waiting = waiting[:count], waiting[count:]
            self._busy_count += 1
            task = asyncio.get_running_loop().create_task(self._carry(leaving), name="kvstore-checks")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _carry(self, leaving: list[tuple[Check, asyncio.Future[Outcome | Exception]]]) -> None:
        def on_outcome(number: int, outcome: Outcome | Exception) -> None:
            waiter = leaving[number][1]
            if not waiter.done():
                waiter.set_result(outcome)

        error: Exception = Unavailable("no verdict in time")
        try:
            await self._send([check for check, _ in leaving], on_outcome)
        except Exception as failure:  # noqa: BLE001 - the callers raise it, and take only a KvError for an outage
            error = failure
        finally:
            for number in range(len(leaving)):
                on_outcome(number, error)
            self._busy_count -= 1
            self._leave()
