"""Tools for code that runs in the threads of users' programs, where an exception may arrive from outside.

Such an *interruption* comes from a signal handler, or from a time limit like Dramatiq's. CPython raises it at
the start of a function, after a call into C, and at the end of a loop's body. So a `finally` block or an
`__exit__` may not get past its first call. What other threads rely on is therefore completed inside a `try`,
and again in its `except BaseException`. A `with` on a bare lock is safe. `threading.Event`, `Condition` and
`Future` are not: an interruption can leave their lock held.
"""

from __future__ import annotations

import math
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

DAY_S = 86_400.0
"""Longer waits are made in parts, because eventlet passes them to `poll`, which takes 24 days at most."""


class Latch:
    """Like `threading.Event`, but waiters share no lock. So an interrupted one blocks no other, and a
    finalizer or signal handler may call `set`. An interrupted `set` can be repeated."""

    __slots__ = ("_is_set", "_wakers")

    def __init__(self) -> None:
        self._is_set = False
        self._wakers: dict[Callable[[], object], None] = {}

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for wake in self._wakers.copy():
            try:
                wake()
            except RuntimeError as error:  # It was woken before, or its event loop is closed.
                raise_if_from_signal(error)

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout_s: float = math.inf) -> bool:
        """Wait until the latch is set. Returns False on a timeout."""
        lock = threading.Lock()
        lock.acquire()
        self._wakers[wake := lock.release] = None
        try:
            while not self._is_set and timeout_s > 0:
                if lock.acquire(True, min(timeout_s, DAY_S)):
                    return True
                timeout_s -= DAY_S
            return self._is_set
        finally:
            del self._wakers[wake]

    async def wait_async(self) -> None:
        import asyncio  # late, so that a blocking program does not load it

        loop, woken = asyncio.get_running_loop(), asyncio.Event()
        self._wakers[wake := lambda: loop.call_soon_threadsafe(woken.set)] = None
        try:
            if not self._is_set:
                await woken.wait()
        finally:
            del self._wakers[wake]


def start(thread: threading.Thread) -> None:
    """Start a thread. After an interruption it may or may not run."""
    handled = sys.exception()
    try:
        thread.start()
    except RuntimeError as error:
        # An interruption of the `Event` in `Thread.start` can come out as "release unlocked lock".
        if error.__context__ is not None and error.__context__ is not handled:
            raise error.__context__ from None
        raise


def try_start(thread: threading.Thread) -> bool:
    """Like `start`, but return False if the process is out of threads, or is exiting under Python 3.12."""
    with ignoring(RuntimeError):
        start(thread)
        return True
    return False


def is_from_signal(error: BaseException) -> bool:
    """Whether a signal handler has raised the error. A handler shows in the traceback as a function that got
    the frame before it as an argument."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        interrupted, trace = trace.tb_frame, trace.tb_next
        for value in list(trace.tb_frame.f_locals.values()):
            if value is interrupted or (type(value) is tuple and value and value[-1] is interrupted):
                return True
    return False


def raise_if_from_signal(error: BaseException) -> None:
    if is_from_signal(error):
        raise error


class ignoring(suppress):
    """Like `suppress`, but lets the exceptions of signal handlers pass."""

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> bool:
        return error is not None and not is_from_signal(error) and super().__exit__(kind, error, trace)
