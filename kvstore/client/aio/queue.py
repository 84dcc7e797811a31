"""Work queues of the asyncio client. A task renews each item that is held."""

# ruff: noqa: ASYNC109 - the timeout of a call covers its retries and is sent to the server.

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast, overload

from kvstore.client.aio.awaited import awaited
from kvstore.client.aio.coordination import Renewer
from kvstore.client.aio.driver import Driver
from kvstore.client.base.queue import AGAIN_S, BaseJob, BaseQueue, JobCommands, QueueCommands
from kvstore.client.telemetry import with_spans
from kvstore.errors import KvError

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class JobRenewer(Renewer):
    def stop(self) -> None:
        """A finalizer may call this, in any thread and after the loop has closed."""
        if not self._is_inherited and self._driver.loop is not None:
            with suppress(RuntimeError):
                self._driver.loop.call_soon_threadsafe(self._start_release)


@with_spans(object, ack="job.ack", release="job.release")
class Job(BaseJob[asyncio.Event]):
    """An item of a queue that this worker holds. The client renews the hold until `ack` or `release`.

    A block of `async with job:` acknowledges the item at its end, and gives it back after an exception."""

    _renewer: JobRenewer
    _renewer_type = JobRenewer

    ack = awaited(JobCommands.ack)
    release = awaited(JobCommands.release)

    async def __aenter__(self) -> Job:
        self._enter()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._is_open and error is None:
            await self.ack(timeout=self._patience_s)
        elif self._is_open:
            self._is_settled = True
            await self._renewer.leave()


@with_spans(object, put="queue.put", length="queue.length", info="queue.info", delete="queue.delete")
class Queue(BaseQueue[Job]):
    """A work queue, from `kv.queue(name)`. Tasks may share it.

        async for job in queue:
            async with job:
                await send_mail(job.value)

    The loop waits for items, outlasts outages of the cluster, and ends when the client is closed. It raises
    RuntimeError if its body neither acknowledges an item nor gives it back."""

    _driver: Driver
    _job_type = Job

    put = awaited(QueueCommands.put)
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
            timeout: how long the cluster may be unavailable meanwhile.
        """
        return self._job_of(await cast("Awaitable[Any]", self._take(wait, timeout)))

    async def __aiter__(self) -> AsyncIterator[Job]:
        while not self._driver.is_closing:
            try:
                job = await self.take(wait=self._next_wait_s())
            except KvError as error:
                self._survive(error)
                await self._driver.pause(AGAIN_S)
                continue
            if job is not None:
                yield job
                self._require_settled(job)
