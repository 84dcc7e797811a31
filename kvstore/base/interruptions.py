"""Tools for code that runs in the threads of users' programs, where an exception may arrive from outside.

Such an *interruption* comes from a signal handler, or from a time limit like Dramatiq's. CPython raises it at
the start of a function, after a call into C, and at the end of a loop's body. So a `finally` block or an
`__exit__` may not get past its first call. What other threads rely on is therefore completed inside a `try`,
and again in its `except BaseException`. A `with` on a `SafeLock` is safe. A bare lock, `threading.Event`,
`Condition` and `Future` are not: an interruption can leave their lock held.
"""

import _thread
import math
import sys
import threading
from _contextvars import copy_context
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

START_S = 10
"""A thread that has not begun by then has died, as it can for lack of memory."""
DAY_S = 86_400.0
"""Longer waits are made in parts, because eventlet passes them to `poll`, which takes 24 days at most."""


class SafeLock:
    """Wraps a `threading.Lock` or `RLock`, so that no interruption leaves it held after a `with`.

    Python 3.14 runs signal handlers after the call of a lock's own `__enter__`, before the block protects it
    (CPython's issue 148874, mended in 3.15). It runs none after a step of an iterator, or after a return from
    a Python function. `__exit__` is the lock's own, because one in Python can be interrupted at its start.
    """

    __slots__ = ("__exit__", "_acquisitions", "_lock", "acquire", "release")
    __exit__: Callable[..., None]

    def __init__(self, lock: threading.Lock | threading.RLock) -> None:
        self.acquire, self.release, self.__exit__ = lock.acquire, lock.release, lock.__exit__
        self._lock, self._acquisitions = lock, iter(lock.acquire, None)

    def __enter__(self) -> None:
        for _ in self._acquisitions:
            return

    def locked(self) -> bool:
        return self._lock.locked()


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


def start(work: Callable[[], object], name: str, *, is_daemon: bool = True) -> threading.Thread:
    """Run `work` in a new thread. After an interruption it may or may not run.

    `Thread.start` takes bare locks of its module, and waits on an `Event` without a limit. An interruption
    could leave them held. So a bare thread makes that call, and hands back its exception. It resumes a
    generator, because only that can begin inside of a `try`.

    Raises:
        RuntimeError: the process is out of threads or is exiting, and `work` will not run."""

    def launch() -> Iterator[None]:
        try:
            yield
            thread.start()
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            errors.append(error)
        launched.set()

    if sys.is_finalizing():
        raise RuntimeError("can't create new thread at interpreter shutdown")
    launched, errors, once = Latch(), list[BaseException](), threading.Lock()
    thread = threading.Thread(target=lambda: once.acquire(False) and work(), name=name, daemon=is_daemon)
    next(launcher := launch())
    # Tracing libraries patch `Thread.start` to read the context of its caller.
    _thread.start_new_thread(copy_context().run, (next, launcher, None))  # type: ignore[arg-type]
    for _ in range(START_S):  # Second by second, so that a pause of the whole process counts as one.
        if launched.wait(1.0):
            break
    else:
        if once.acquire(False):
            raise RuntimeError("can't start new thread")
    if errors:
        raise errors.pop()
    return thread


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
