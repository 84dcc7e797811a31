"""The lock object of the asyncio client, and the loop by which `lead` campaigns again after a loss."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from functools import wraps
from inspect import markcoroutinefunction
from typing import TYPE_CHECKING, Any, Literal, cast, overload

from kvstore.client import steps
from kvstore.client.aio.coordination import Held, acquire
from kvstore.client.aio.driver import Driver
from kvstore.client.base.lock import BaseLock, calling_frame
from kvstore.client.coordination import ClaimOptions
from kvstore.client.telemetry import with_spans
from kvstore.errors import KvError, Locked, LockLost

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.results import LockInfo


@with_spans(object, _acquire="lock.acquire")
class Lock(BaseLock[Held]):
    """A lock, a semaphore or an election of an `AsyncClient`. Use it in an `async with` block, as a
    decorator, or by `acquire` and `release`, any number of times.

    Tasks may share it, and then wait for each other. It is not reentrant. As a decorator it guards each call
    of an `async def`. It refuses generators."""

    _driver: Driver

    # `acquire` and `release` are plain functions, so that they record the calling task before they are
    # awaited. Later would be too late: `wait_for`, `shield` and `gather` may await them in another task.

    @overload
    def acquire(
        self, blocking: Literal[True] = True, *, wait: Duration | None = None
    ) -> Coroutine[Any, Any, Held]: ...
    @overload
    def acquire(self, blocking: bool) -> Coroutine[Any, Any, Held | None]: ...
    @markcoroutinefunction
    def acquire(
        self, blocking: bool = True, *, wait: Duration | None = None
    ) -> Coroutine[Any, Any, Held | None]:
        """Like `Lock.acquire` of the blocking client."""
        return self._acquire_for(_task(), blocking, wait)

    @markcoroutinefunction
    async def locked(self, *, timeout: Duration | None = None) -> bool:  # noqa: ASYNC109 - sent to the server
        """Like `Lock.locked` of the blocking client."""
        return await self._driver.call(self._queue.is_taken(), timeout)

    async def info(self, *, timeout: Duration | None = None) -> LockInfo | None:  # noqa: ASYNC109
        """Like `Lock.info` of the blocking client."""
        return await self._driver.call(self._queue.info(), timeout)

    async def free(self, fence: int, *, timeout: Duration | None = None) -> None:  # noqa: ASYNC109
        """Like `Lock.free` of the blocking client."""
        await self._driver.call(self._queue.free(fence), timeout)

    def release(self) -> Coroutine[Any, Any, None]:
        """Like `Lock.release` of the blocking client."""
        return self._release_for(_task())

    async def _acquire_for(self, caller: object, blocking: bool, wait: Duration | None) -> Held | None:
        caller = caller or _task()
        try:
            held = await self._acquire(self._before_acquire(caller, blocking, wait), caller)
        except Locked:
            if blocking:
                raise
            return None
        self._own(held, caller)
        return held

    async def _release_for(self, caller: object) -> None:
        await self._forget(caller or _task()).release()

    async def __aenter__(self) -> Held:
        caller = calling_frame()
        return self._blocks.enter(await self._acquire(self._options), caller)

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        over, loss = self._end_block(calling_frame())
        with suppress(LockLost):
            async with AsyncExitStack() as stack:
                for held in over:
                    stack.push_async_exit(held)
        if (loss := loss or self._loss_among(over)) is not None and error is None:
            raise loss

    def __call__[F: Callable[..., Awaitable[Any]]](self, function: F) -> F:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(inspect.unwrap(function)):
            raise TypeError("a lock of AsyncClient cannot guard a generator: write `async with` inside it")

        @wraps(function)
        async def call(*args: Any, **keywords: Any) -> Any:
            async with await self._acquire(self._options):
                return await _awaitable(function(*args, **keywords))

        return cast("F", call)

    async def _acquire(self, options: ClaimOptions, caller: object = None) -> Held:
        if lapsed := self._lapsed(caller or _task()):
            await lapsed.leave()
        return await acquire(self._driver, self._named_queue(), options, self._name)

    async def _lead[T](self, job: Callable[[Held], Awaitable[T]]) -> T:
        if not callable(job):
            raise TypeError("the job must be an async def, not the result of calling one")
        supervisor = self._supervisor()
        while True:
            held = await steps.run_async(supervisor.win(lambda: self._acquire(self._options)))
            try:
                async with held, asyncio.timeout(None) as scope:
                    watcher = asyncio.get_running_loop().create_task(
                        _cancel_at_loss(held, scope), name="kvstore-lead"
                    )
                    try:
                        return await _awaitable(job(held))
                    finally:
                        watcher.cancel()
            except (KvError, TimeoutError) as error:
                if not held.lost.is_set():
                    await steps.run_async(supervisor.outlast(error, self._driver.core))


def _task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:  # No loop runs in this thread.
        return None


async def _cancel_at_loss(held: Held, scope: asyncio.Timeout) -> None:
    await held.lost.wait()
    scope.reschedule(0)


def _awaitable[T](result: Awaitable[T]) -> Awaitable[T]:
    if not inspect.isawaitable(result):
        raise TypeError("AsyncClient guards only an async def; for a plain function, use Client")
    return result
