"""Long work that leaves the loop to others: in slices, or in a thread where it cannot be divided."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

from kvstore.errors import ReadTimeout
from kvstore.runtime.promises import Promise, spawn
from kvstore.runtime.protocols import Runtime

SLICE_S: Final = 0.005

T = TypeVar("T")


class Turns:
    """Of all who wait here, one goes on in each pass of the loop. So many long requests at once delay a
    heartbeat no more than one does."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self._waiting: deque[Promise[None]] = deque()

    def next(self) -> Promise[None]:
        """Settles when it is the caller's turn."""
        turn: Promise[None] = Promise()
        self._waiting.append(turn)
        if len(self._waiting) == 1:
            self.runtime.call_soon(self._give)
        return turn

    def _give(self) -> None:
        turn = self._waiting.popleft()
        if self._waiting:
            self.runtime.call_soon(self._give)
        turn.resolve(None)


class Slices:
    """One piece of long work. It awaits `pause` between its steps, each of which must be short."""

    def __init__(self, turns: Turns, deadline: float = math.inf) -> None:
        self._turns = turns
        self._now = turns.runtime.now
        self._deadline = deadline
        self._until = self._now() + SLICE_S

    async def pause(self) -> None:
        """Let others go first if this slice is used up. Raises: ReadTimeout, after the deadline."""
        if self._now() >= self._until:
            await self._turns.next()
            self._begin()

    async def in_thread(self, work: Callable[[], T], lane: str) -> T:
        """For a step that is not short. `work` must not touch what the loop changes. Raises: as `pause`."""
        outcome: Promise[T] = Promise()

        def in_time() -> T:
            self._check_deadline()
            return work()

        self._turns.runtime.in_thread(in_time, outcome.settle, lane=lane)
        result = await outcome
        self._begin()
        return result

    def _begin(self) -> None:
        self._check_deadline()
        self._until = self._now() + SLICE_S

    def _check_deadline(self) -> None:
        if self._now() >= self._deadline:
            raise ReadTimeout("the request needs more work than fits into its deadline; nothing was changed")


def detach(work: Coroutine[Any, Any, None]) -> None:
    """Run work that nobody awaits. Its error is raised where it ends, and not lost."""

    def ended(outcome: Promise[None]) -> None:
        if outcome.error is not None:
            raise outcome.error

    spawn(work).on_done(ended)
