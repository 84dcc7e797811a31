"""Work queues of the asyncio client. A task renews each item that is held."""

# ruff: noqa: ASYNC109 - the timeout of a call covers its retries and is sent to the server.

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast, overload

from kvstore.client import steps
from kvstore.client.aio.awaited import awaited
from kvstore.client.aio.coalesce import Coalescer
from kvstore.client.aio.coordination import Renewer
from kvstore.client.aio.driver import Driver
from kvstore.client.aio.worker import Worker, until_stopped
from kvstore.client.base.job import BaseJob, JobCommands
from kvstore.client.base.queue import SPANS, BaseQueue, QueueCommands
from kvstore.client.telemetry import with_spans

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


@with_spans(object, ack="job.ack", release="job.release")
class Job(BaseJob[asyncio.Event]):
    """An item of a queue that this worker holds. The client renews the hold until `ack` or `release`.

    A block of `async with job:` acknowledges the item at its end, and gives it back after an exception."""

    _renewer: Renewer
    _renewer_type = Renewer

    ack = awaited(JobCommands.ack)
    release = awaited(JobCommands.release)

    async def __aenter__(self) -> Job:
        self._enter()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await steps.run_async(self._exit(error, self.ack))


@with_spans(object, **SPANS)
class Queue(BaseQueue[Job]):
    """A work queue, from `kv.queue(name)`. Tasks may share it.

        async for job in queue:
            async with job:
                await send_mail(job.value)

    The loop waits for items, outlasts outages of the cluster, and ends at `stop` or when the client is
    closed. If the acknowledgement at the end of a block meets an outage or a lost hold, that is only logged.
    The loop raises RuntimeError if its body neither acknowledges an item nor gives it back."""

    _driver: Driver
    _job_type = Job
    _coalescer_type = Coalescer
    _runner = steps.ASYNC

    put = awaited(QueueCommands.put)
    put_many = awaited(QueueCommands.put_many)
    waiting = awaited(QueueCommands.waiting)
    running = awaited(QueueCommands.running)
    delayed = awaited(QueueCommands.delayed)
    cancel = awaited(QueueCommands.cancel)
    schedule = awaited(QueueCommands.schedule)
    unschedule = awaited(QueueCommands.unschedule)
    peek = awaited(QueueCommands.peek)
    dead_letters = awaited(QueueCommands.dead_letters)
    retry_dead = awaited(QueueCommands.retry_dead)
    delete_dead = awaited(QueueCommands.delete_dead)
    length = awaited(QueueCommands.length)
    info = awaited(QueueCommands.info)
    delete = awaited(QueueCommands.delete)

    @overload
    async def take(self, *, wait: None = None, timeout: Duration | None = None) -> Job: ...

    @overload
    async def take(self, *, wait: Duration, timeout: Duration | None = None) -> Job | None: ...

    async def take(self, *, wait: Duration | None = None, timeout: Duration | None = None) -> Job | None:
        """Take the first item, which no other worker gets while this one holds it.

        Args:
            wait: return None if no item comes within this time. By default, wait forever.
            timeout: how long the cluster may be unavailable meanwhile. Giving it without `wait` causes a
                warning, because it does not limit the wait for an item. Write `wait=math.inf` to wait
                forever.
        """
        return self._job_of(await cast("Awaitable[Any]", self._take(wait, timeout)))

    async def __aiter__(self) -> AsyncIterator[Job]:
        claim = partial(until_stopped, self._stop, self._driver.claim)
        pause = partial(until_stopped, self._stop, self._driver.pause)
        while job := await steps.run_async(self._next_job(claim, pause)):
            yield job
            self._require_settled(job)

    async def work(
        self,
        handler: Callable[[Job], Awaitable[object]],
        *,
        concurrency: int = 8,
        time_limit: Duration | None = None,
    ) -> None:
        """Await `handler(job)` for each item, in `concurrency` tasks. Cancelling the call cancels the running
        jobs, and gives their items back. `asyncio.run` does that at Ctrl-C and at a SystemExit. A job that
        passes `time_limit` is cancelled too. The rest is as in `Queue.work`."""
        await Worker(self, handler, concurrency, time_limit).run()

    def _run_aside(self, work: steps.Steps[None]) -> None:
        self._driver.in_task(steps.run_async(work))
