"""A clock for timeouts that must not blame the store for a busy event loop."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, Protocol

TICK_S: Final = 0.01
STEP_S: Final = 0.03
"""The most that the clock advances between two ticks. Half a second thus lasts at least 16 turns of the loop,
which is enough to connect with TLS and read a response."""
READ_TURNS: Final = 1
"""The turns in which a response may still be read after its deadline. uvloop runs timers before it reads."""


class Timer(Protocol):
    def cancel(self) -> None: ...


class Clock(Protocol):
    """An event loop, or a `ListeningClock`."""

    def time(self) -> float: ...

    def call_at(self, when: float, callback: Callable[[], object], /) -> Timer: ...


class ListeningClock:
    """Stands still while the loop is too busy to read its sockets. It runs only within `with` blocks, which
    may overlap."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._user_count = 0
        self._counted_s = self._ticked_at = 0.0

    def __enter__(self) -> ListeningClock:
        if not self._user_count:
            self._counted_s, self._ticked_at = self.time(), self.loop.time()
            self._ticker: Timer = self.loop.call_later(TICK_S, self._tick)
        self._user_count += 1
        return self

    def __exit__(self, *exception: object) -> None:
        self._user_count -= 1
        if not self._user_count:
            self._ticker.cancel()

    def time(self) -> float:
        return self._counted_s + min(STEP_S, self.loop.time() - self._ticked_at)

    def call_at(self, when: float, callback: Callable[[], object], /) -> Timer:
        return _Alarm(self, when, callback)

    def _tick(self) -> None:
        loop = self.loop
        is_busy = loop.time() - self._ticked_at > STEP_S
        self._counted_s, self._ticked_at = self.time(), loop.time()
        # A timer that is set at the end of a long turn would miss the next one.
        self._ticker = loop.call_soon(self._tick) if is_busy else loop.call_later(TICK_S, self._tick)


class _Alarm:
    def __init__(self, clock: ListeningClock, when: float, callback: Callable[[], object]) -> None:
        self._clock, self._when, self._callback = clock, when, callback
        self._arm()

    def cancel(self) -> None:
        self._timer.cancel()

    def _arm(self) -> None:
        left_s = max(0.001, self._when - self._clock.time())  # uvloop rounds to milliseconds
        self._timer: Timer = self._clock.loop.call_later(left_s, self._on_timer)

    def _on_timer(self) -> None:
        if self._clock.time() < self._when:
            self._arm()
        else:
            self._callback()


class ResponseTimer:
    """Ends the wait for the response to a request that was just written. The store works while the loop is
    busy, so all time counts from the next turn on. uvloop sends nothing before then."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, wait_s: float, callback: Callable[[], object]
    ) -> None:
        self._loop, self._callback = loop, callback
        self._timer: Timer = loop.call_soon(self._on_sent, wait_s)

    def cancel(self) -> None:
        self._timer.cancel()

    def _on_sent(self, wait_s: float) -> None:
        self._timer = self._loop.call_later(wait_s, self._on_overdue, READ_TURNS)

    def _on_overdue(self, turns_left: int) -> None:
        if turns_left:
            self._timer = self._loop.call_later(0.001, self._on_overdue, turns_left - 1)
        else:
            self._callback()


@asynccontextmanager
async def time_limit(clock: Clock, until: float, message: str = "") -> AsyncIterator[None]:
    """Raise TimeoutError, which is an OSError, with `message` if the block has not ended by `until`."""
    try:
        async with asyncio.timeout(None) as scope:
            timer = clock.call_at(until, lambda: scope.reschedule(0))
            try:
                yield
            finally:
                timer.cancel()
    except TimeoutError as error:
        raise TimeoutError(message) from error
