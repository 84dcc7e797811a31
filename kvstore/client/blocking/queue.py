"""Work queues of the blocking client. A thread renews each item that is held for more than a moment."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, overload

from kvstore.client import steps
from kvstore.client.base.queue import SPANS, JobCommands, QueueCommands, Slot, log
from kvstore.client.base.supervisor import Stop
from kvstore.client.blocking.coordination import Renewer
from kvstore.client.blocking.driver import Driver, Latch
from kvstore.client.telemetry import with_spans
from kvstore.errors import KvError

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

SIGNAL_CHECK_S = 0.5
"""How often the main thread wakes up. Python handles signals only there, even one that the kernel gave to
another thread."""
_NOT_PLAIN = "the handler must be a plain function, not a generator; for an async def, use AsyncClient"


class JobRenewer(Renewer):
    """Renews the hold of a job. Its thread starts after a delay, so that short jobs do not pay for one."""

    def start(self) -> None:
        self._driver.soon(self._start_now)

    def _start_now(self) -> None:
        with self._driver.lock:
            if self._thread is None and not self._claim.is_gone:
                super().start()

    def leave(self) -> bool:
        self._start_now()
        return super().leave()


@with_spans(object, ack="job.ack", release="job.release")
class Job(JobCommands[threading.Event]):
    """An item of a queue that this worker holds. The client renews the hold until `ack` or `release`.

    A block of `with job:` acknowledges the item at its end, and gives it back after an exception."""

    _renewer: JobRenewer
    _renewer_type = JobRenewer

    def __enter__(self) -> Job:
        self._enter()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if self._is_open and error is not None:
            self._on_failure(error)
            self._renewer.leave()
        elif self._is_open:
            try:
                self.ack(timeout=self._patience_s)
            except KvError as failure:
                self._on_ack_failure(failure)


@with_spans(object, **SPANS)
class Queue(QueueCommands[Job]):
    """A work queue, from `kv.queue(name)`. Threads may share it.

        for job in queue:
            with job:
                send_mail(job.value)

    The loop waits for items, outlasts outages of the cluster, and ends at `stop` or when the client is
    closed. If the acknowledgement at the end of a block meets an outage or a lost hold, that is only logged.
    The loop raises RuntimeError if its body neither acknowledges an item nor gives it back."""

    _driver: Driver
    _job_type = Job

    @overload
    def take(self, *, wait: None = None, timeout: Duration | None = None) -> Job: ...

    @overload
    def take(self, *, wait: Duration, timeout: Duration | None = None) -> Job | None: ...

    def take(self, *, wait: Duration | None = None, timeout: Duration | None = None) -> Job | None:
        """Take the first item, which no other worker gets while this one holds it.

        Args:
            wait: return None if no item comes within this time. By default, wait forever.
            timeout: how long the cluster may be unavailable meanwhile. Giving it without `wait` causes a
                warning, because it does not limit the wait for an item. Write `wait=math.inf` to wait
                forever.
        """
        return self._job_of(self._take(wait, timeout))

    def __iter__(self) -> Iterator[Job]:
        return self._jobs(self._stop)

    def work(self, handler: Callable[[Job], object], *, concurrency: int = 8) -> None:
        """Call `handler(job)` for each item, in `concurrency` threads and through any outage.

        A job is acknowledged when its handler returns. An exception is logged, and gives the item back.
        The jobs of a worker that dies come back one by one, after one to two times the queue's `ttl`.

        After `stop`, the call takes no more items, waits for the running jobs and returns. In the main
        thread SIGTERM does the same, and a signal handler that the program had set is still called. Ctrl-C,
        a handler's SystemExit and errors that will not pass, like Denied, are raised after the running jobs.
        """
        if inspect.iscoroutinefunction(handler) or inspect.isgeneratorfunction(handler):
            raise TypeError(_NOT_PLAIN)
        errors: list[BaseException] = []
        # Latches are used because `Thread.join` cannot safely be repeated after a Ctrl-C.
        ends: list[Latch] = []

        def run(slot: Slot, ended: Latch) -> None:
            try:
                with closing(self._jobs(stop, slot)) as jobs:
                    for job in jobs:
                        _handle(handler, job)
            except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
                errors.append(error)
                stop.set()
            finally:
                ended.release()

        with self._working(handler, concurrency) as stop:
            try:
                for slot in self._slots(concurrency):
                    target = partial(copy_context().run, run, slot, ended := Latch())
                    threading.Thread(target=target, name="kvstore-worker", daemon=True).start()
                    ends.append(ended)
                _wait_for(ends)
            finally:
                stop.set()
                _wait_for(ends)
        if errors:
            raise errors[0]

    def _jobs(self, stop: Stop, slot: Slot | None = None) -> Generator[Job, None, None]:
        driver = self._driver
        with driver.own_pool() as pool, stop.calling(partial(driver.close_pool, pool)):
            claim, pause = partial(driver.claim, pool=pool), partial(driver.pause, pool=pool)
            while job := steps.run(self._next_job(stop, claim, pause, slot)):
                yield job
                self._require_settled(job)


def _handle(handler: Callable[[Job], object], job: Job) -> None:
    misuse = TypeError(_NOT_PLAIN)
    try:
        with job:
            result = handler(job)
            if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
                raise misuse  # The handler's code has not run, so the job must not be acknowledged.
    except Exception as error:
        if error is misuse:
            raise
        log.exception("%s failed", repr(job))


def _wait_for(ends: list[Latch]) -> None:
    for ended in ends:
        while not ended.wait(SIGNAL_CHECK_S):
            pass
