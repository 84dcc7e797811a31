"""The lock object of the asyncio client, and the loop of a lasting leader."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast, overload

from kvstore.client.aio.coordination import Held, acquire
from kvstore.client.aio.driver import Driver
from kvstore.client.base.lock import CAMPAIGN_PAUSE_S, BaseLock
from kvstore.client.coordination import ClaimOptions
from kvstore.client.telemetry import with_spans
from kvstore.errors import KvError, Locked

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Awaitable[Any]])


@with_spans(object, _acquire="lock.acquire")
class Lock(BaseLock[Held]):
    """A lock, a semaphore or an election of an `AsyncClient`. Use it in an `async with` block, as a
    decorator, or by `acquire` and `release`, any number of times.

    Tasks may share it, and then wait for each other. It is not reentrant. As a decorator it guards each call
    of an `async def`. It refuses generators."""

    _driver: Driver

    @staticmethod
    def _caller() -> asyncio.Task[Any] | None:
        try:
            return asyncio.current_task()
        except RuntimeError:  # A forked child leaves its parent's blocks without a running loop.
            return None

    @staticmethod
    def _has_ended(owner: asyncio.Task[Any]) -> bool:
        return owner.done()

    @overload
    async def acquire(self, blocking: Literal[True] = True, *, wait: Duration | None = None) -> Held: ...
    @overload
    async def acquire(self, blocking: bool) -> Held | None: ...
    async def acquire(self, blocking: bool = True, *, wait: Duration | None = None) -> Held | None:
        """Like `Lock.acquire`."""
        try:
            held = await self._acquire(self._before_acquire(blocking, wait))
        except Locked:
            if blocking:
                raise
            return None
        return self._remember(held, is_block=False)

    async def release(self) -> None:
        """Like `Lock.release`."""
        await self._forget(is_block=False).release()

    async def __aenter__(self) -> Held:
        return self._remember(await self._acquire(self._options), is_block=True)

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._forget(is_block=True).__aexit__(kind, error, trace)

    def __call__(self, function: F) -> F:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(inspect.unwrap(function)):
            raise TypeError("a lock of AsyncClient cannot guard a generator: write `async with` inside it")

        @wraps(function)
        async def call(*args: Any, **keywords: Any) -> Any:
            async with await self._acquire(self._options):
                return await _awaitable(function(*args, **keywords))

        return cast("F", call)

    async def _acquire(self, options: ClaimOptions) -> Held:
        return await acquire(self._driver, self._named_queue(), options, self._name)

    async def _lead(self, job: Callable[[Held], Awaitable[T]]) -> T:
        if not callable(job):
            raise TypeError("the job must be an async def, not the result of calling one")
        has_failed = False
        while True:
            try:
                held, has_failed = await self._acquire(self._options), False
            except KvError as error:
                self._check_campaign(error, is_first=not has_failed)
                has_failed = True
                await self._driver.pause(CAMPAIGN_PAUSE_S)
                continue
            try:
                async with held, asyncio.timeout(None) as scope:
                    watcher = asyncio.get_running_loop().create_task(
                        _cancel_at_loss(held, scope), name="kvstore-lead"
                    )
                    try:
                        return await _awaitable(job(held))
                    finally:
                        watcher.cancel()
            except (KvError, TimeoutError):
                if not held.lost.is_set():
                    raise


async def _cancel_at_loss(held: Held, scope: asyncio.Timeout) -> None:
    await held.lost.wait()
    scope.reschedule(0)


def _awaitable(result: Awaitable[T]) -> Awaitable[T]:
    if not inspect.isawaitable(result):
        raise TypeError("AsyncClient guards only an async def; for a plain function, use Client")
    return result
