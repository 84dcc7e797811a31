"""The lock object of the blocking client, and the loop by which `lead` campaigns again after a loss."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import inspect
import threading
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import wraps
from typing import TYPE_CHECKING, Any, Literal, cast, overload

from kvstore.client import arguments, steps
from kvstore.client.base.lock import BaseLock, calling_frame
from kvstore.client.blocking.coordination import Held, acquire
from kvstore.client.blocking.driver import Driver
from kvstore.client.coordination import ClaimOptions
from kvstore.client.telemetry import with_spans
from kvstore.errors import KvError, Locked, LockLost

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.results import LockInfo


@with_spans(object, _acquire="lock.acquire")
class Lock(BaseLock[Held]):
    """A lock, a semaphore or an election: the result of `kv.lock`, `kv.semaphore` and `kv.elect`. Use it in a
    `with` block, as a decorator, or by `acquire` and `release`, any number of times.

    Threads may share it, and then wait for each other. It is not reentrant. As a decorator it guards each
    call of a function, or a generator from its first item to its end. It refuses an `async def`."""

    _driver: Driver

    @overload
    def acquire(self, blocking: Literal[True] = True, *, wait: Duration | None = None) -> Held: ...
    @overload
    def acquire(self, blocking: bool) -> Held | None: ...
    def acquire(self, blocking: bool = True, *, wait: Duration | None = None) -> Held | None:
        """Wait for the lock. It is then renewed until it is released or the client is closed.

        Args:
            blocking: with False, do not wait, and return None if the lock is taken.
            wait: replaces the lock's own `wait` for this call.

        Raises:
            Locked: the lock was not acquired within `wait`.
        """
        caller = threading.current_thread()
        try:
            held = self._acquire(self._before_acquire(caller, blocking, wait))
        except Locked:
            if blocking:
                raise
            return None
        try:
            held._renewer.holder = held
            self._own(held, caller)
        except BaseException:  # A signal's handler may raise here.
            self._abandon([held])
            raise
        return held

    def release(self) -> None:
        """Release what this thread or task got from `acquire`.

        Raises:
            LockLost: the lock was not held throughout.
            RuntimeError: there is nothing to release.
        """
        own = None
        try:
            own = self._latest(threading.current_thread())
            self._forget(threading.current_thread()).release()
        except BaseException:
            self._abandon(self._latest(threading.current_thread()) if own is None else own)
            raise

    def locked(self, *, timeout: Duration | None = None) -> bool:
        """Ask the cluster whether any client holds the lock, or all permits of the semaphore are taken."""
        return self._driver.call(self._queue.is_taken(), timeout)

    def info(self, *, timeout: Duration | None = None) -> LockInfo | None:
        """Ask the cluster who holds the lock, since when, and who waits. Returns None if the lock is free."""
        return self._driver.call(self._queue.info(), timeout)

    def free(self, fence: int, *, timeout: Duration | None = None) -> None:
        """Take the lock from the holder with this fence, which `info` shows. The next waiter gets it. This
        needs the grant `admin`.

        Raises:
            Conflict: no holder has this fence now, and nothing was freed.
        """
        self._driver.call(self._queue.free(fence), timeout)

    def __enter__(self) -> Held:
        held = self._acquire(self._options)
        try:
            with self._driver.lock:
                self._blocks.enter(held, calling_frame())
        except BaseException:
            self._abandon([held])
            raise
        return held

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        over = None
        try:
            with self._driver.lock:
                over = self._blocks.ended_by(calling_frame())
                over, loss = self._end_block(calling_frame())
            for held in over:
                with suppress(LockLost):
                    held.__exit__(kind, error, trace)
        except BaseException:
            self._abandon(self._blocks.ended_by(calling_frame()) if over is None else over)
            raise
        if (loss := loss or self._loss_among(over)) is not None and error is None:
            raise loss

    def _abandon(self, holds: list[Held]) -> None:
        """Release holds in the background after an interruption. Otherwise this object would keep them alive,
        and they would be renewed for ever."""
        with self._driver.lock:
            for held in holds:
                self._blocks.forget(held)
                self._owners.pop(held, None)
                held._abandon()

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("a lock of Client cannot guard an async def: use a lock of AsyncClient")

        @wraps(function)
        def generator(*args: Any, **keywords: Any) -> Generator[Any, Any, Any]:
            with self._acquire(self._options):
                return (yield from function(*args, **keywords))

        @wraps(function)
        def call(*args: Any, **keywords: Any) -> Any:
            with self._acquire(self._options):
                return _finished(function, function(*args, **keywords))

        return cast("F", generator if inspect.isgeneratorfunction(function) else call)

    def _acquire(self, options: ClaimOptions) -> Held:
        if lapsed := self._lapsed(threading.current_thread()):
            lapsed.leave()
        return acquire(self._driver, self._named_queue(), options, self._name)

    def _lead[T](self, job: Callable[[Held], T]) -> T:
        if inspect.iscoroutinefunction(job) or not callable(job):
            raise TypeError("the job must be a plain function; for an async def, use AsyncClient")
        supervisor = self._supervisor()
        while True:
            held = steps.run(supervisor.win(lambda: self._acquire(self._options)))
            try:
                with held:
                    return _finished(job, job(held))
            except KvError as error:
                if not held.lost.is_set():
                    steps.run(supervisor.outlast(error, self._driver.core))


def _finished[T](function: Callable[..., T], result: T) -> T:
    """Return the result of a function that the lock decorates. Raise an error if the result, such as a
    coroutine, shows that the function's body has not run yet, and so would run without the lock."""
    advice = "its body would run without the lock, so take the lock inside the function"
    inner = inspect.unwrap(function)
    is_lazy = inspect.isgenerator(result) or any(
        hasattr(result, each) for each in ("__enter__", "__aenter__")
    )
    if inspect.isasyncgen(result) or (
        is_lazy and (inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner))
    ):
        raise TypeError(f"the guarded function returned a generator or a context manager: {advice}")
    return arguments.synchronous(result, "the guarded function", advice)
