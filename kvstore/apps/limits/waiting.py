"""Waits until a limiter admits a request: the `acquire` of all limiters.

Rejected callers queue up, and only the first of a queue asks again. So a cheap request does not overtake an
expensive one, and many waiting threads or tasks of a process load the cluster no more than one does.
"""

import math
import os
import threading
import time
from collections.abc import Awaitable, Callable, Hashable
from datetime import timedelta
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from kvstore.apps.verdict import Verdict
from kvstore.base.forks import now_s
from kvstore.base.interruptions import ignoring
from kvstore.errors import InvalidArgument, RateLimited
from kvstore.units import period_ms_of

if TYPE_CHECKING:
    import asyncio

PAUSE_S_MAX: Final = 1.0
"""A waiter asks at least this often, so that it notices a raised limit or a reset."""
_LATE: Final = "the timeout ended while earlier callers were waiting for this limit"


class Queues:
    """One queue of waiting threads for each subject (the name or caller whose limit is checked)."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[Hashable, threading.RLock] = WeakValueDictionary()

    def acquire(self, subject: Hashable, check: Callable[[], Verdict], timeout: object) -> Verdict:
        deadline = _deadline(timeout)
        subject = os.getpid(), subject  # a forked child has none of its parent's waiters
        if subject in self._locks or not (verdict := check()).allowed:
            lock = self._locks.setdefault(subject, threading.RLock())
            try:
                if not lock.acquire(timeout=min(threading.TIMEOUT_MAX, max(0.0, deadline - now_s()))):
                    raise RateLimited(_LATE)
                while not (verdict := check()).allowed:
                    time.sleep(_pause_s(verdict, deadline))
                lock.release()
            except BaseException:
                # An interruption may come just after `acquire`. An RLock knows whether this thread holds it.
                with ignoring(RuntimeError):
                    lock.release()
                raise
        if verdict.delay:
            time.sleep(verdict.delay)
        return verdict


class AsyncQueues:
    """`Queues` for the tasks of one event loop."""

    def __init__(self) -> None:
        self._locks: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

    async def acquire(
        self,
        subject: Hashable,
        check: Callable[[], Awaitable[Verdict]],
        timeout: object,  # noqa: ASYNC109
    ) -> Verdict:
        import asyncio  # late, so that a program with a local `Limiter` does not load it

        deadline = _deadline(timeout)
        if subject in self._locks or not (verdict := await check()).allowed:
            lock = self._locks.setdefault(subject, asyncio.Lock())
            try:
                async with asyncio.timeout(None if deadline == math.inf else deadline - now_s()):
                    await lock.acquire()
            except TimeoutError:
                raise RateLimited(_LATE) from None
            try:
                while not (verdict := await check()).allowed:  # noqa: ASYNC110 - the cluster sends no event
                    await asyncio.sleep(_pause_s(verdict, deadline))
            finally:
                lock.release()
        if verdict.delay:
            await asyncio.sleep(verdict.delay)
        return verdict


def _deadline(timeout: object) -> float:
    if timeout is None:
        return math.inf
    if isinstance(timeout, timedelta):
        timeout = timeout.total_seconds()
    elif isinstance(timeout, str) and (timeout_ms := period_ms_of(timeout)) is not None:
        timeout = timeout_ms / 1000
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout >= 0:
        raise InvalidArgument(f'timeout must be seconds from 0 on, or like "30s", got {timeout!r:.80}')
    return now_s() + timeout


def _pause_s(verdict: Verdict, deadline: float) -> float:
    """Return the seconds to sleep before the next check. Raises RateLimited if waiting cannot help."""
    if verdict.is_blocked or now_s() + verdict.retry_after > deadline:
        raise RateLimited(verdict.problem()["detail"], retry_after=verdict.retry_after)
    return min(PAUSE_S_MAX, max(0.001, verdict.retry_after))
