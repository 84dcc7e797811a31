"""The tasks of `AsyncQueue.work`."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from kvstore.base.forks import now_s
from kvstore.client import steps
from kvstore.client.aio.driver import Driver
from kvstore.client.base.supervisor import Stop
from kvstore.client.base.worker import BaseWorker
from kvstore.client.slots import Slot
from kvstore.errors import Unavailable

if TYPE_CHECKING:
    from kvstore.client.aio.queue import Job


class _Bell:
    def __init__(self) -> None:
        self._event = asyncio.Event()

    def ring(self) -> None:
        self._event.set()

    async def wait(self, seconds: float | None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._event.wait()
        self._event.clear()


class Worker(BaseWorker["Job"]):
    _driver: Driver
    _bell_type = _Bell
    _lock = nullcontext()

    async def run(self) -> None:
        loop = self._driver.check_loop()
        with self._working(), self._stop.calling(partial(loop.call_soon_threadsafe, self._ring_all)):
            try:
                ends = await asyncio.gather(*map(self._run_slot, self._slots.all), return_exceptions=True)
            except asyncio.CancelledError:
                self._clear()
                raise
        for error in ends:
            if error is not None:
                raise error

    def _until_stopped(self, wait: Callable[..., Any], *given: Any) -> Any:
        return until_stopped(self._stop, wait, *given)

    async def _run_slot(self, slot: Slot) -> None:
        try:
            while job := await steps.run_async(self._next_job(slot)):
                await self._handle(slot, job)
        finally:
            if not self._stop.is_set:
                self._stop.set()

    async def _handle(self, slot: Slot, job: Job) -> None:
        misuse = TypeError("the handler must be an async def; for a plain function, use Client")
        try:
            async with job:
                result = self._handler(job)
                if not inspect.isawaitable(result):
                    raise misuse
                if self._limit_s is not None:
                    result = _limited(result, job, self._limit_s)
                if inspect.iscoroutine(forgotten := await result):
                    forgotten.close()
                    raise TypeError("the handler has returned a coroutine that never ran: await it")
                self._on_success(slot, job)
        except (Exception, asyncio.CancelledError) as error:
            # Unless this task itself is being cancelled, a CancelledError comes from something that the
            # handler awaited, and counts as an ordinary failure of the job.
            if error is misuse or cast("asyncio.Task[None]", asyncio.current_task()).cancelling():
                raise
            await steps.run_async(self._on_failure(job, error))


async def _limited[T](handling: Awaitable[T], job: Job, limit_s: float) -> T:
    def time_out() -> None:
        job._time_out(limit_s)
        scope.reschedule(0)

    deadline = now_s() + limit_s
    timer = asyncio.get_running_loop().call_later(limit_s, time_out)
    try:
        async with asyncio.timeout(None) as scope:
            return await handling
    finally:
        timer.cancel()
        if job._is_open and now_s() > deadline:  # The handler has blocked the loop, and so the timer.
            job._time_out(limit_s)
        if job._is_late:
            await job._renewer.leave()  # An ordered queue must have the item back before the next take.


async def until_stopped[T](stop: Stop, wait: Callable[..., Awaitable[T]], *given: Any) -> T:
    """Await `wait(*given)`. A stop cancels it, and raises Unavailable."""

    def interrupt() -> None:
        with suppress(RuntimeError):  # `reschedule` raises RuntimeError if the wait has already ended.
            scope.reschedule(0)

    with suppress(TimeoutError):
        async with asyncio.timeout(None) as scope:
            with stop.calling(partial(asyncio.get_running_loop().call_soon_threadsafe, interrupt)):
                return await wait(*given)
    raise Unavailable("the worker was stopped")
