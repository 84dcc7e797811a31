"""Work queues of the blocking client. A thread renews each item that is held for more than a moment."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, overload

from kvstore.base.interruptions import Latch
from kvstore.client import steps
from kvstore.client.base.job import JobCommands
from kvstore.client.base.queue import SPANS, QueueCommands
from kvstore.client.blocking.coalesce import Coalescer
from kvstore.client.blocking.coordination import Renewer
from kvstore.client.blocking.driver import Driver
from kvstore.client.blocking.worker import Worker
from kvstore.client.telemetry import with_spans

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


@with_spans(object, ack="job.ack", release="job.release")
class Job(JobCommands[threading.Event]):
    """An item of a queue that this worker holds. The client renews the hold until `ack` or `release`.

    A block of `with job:` acknowledges the item at its end, and gives it back after an exception."""

    _renewer: Renewer
    _renewer_type = Renewer

    def __enter__(self) -> Job:
        self._enter()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        steps.run(self._exit(error, self.ack))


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
    _coalescer_type = Coalescer
    _runner = steps.BLOCKING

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
        driver = self._driver
        with driver.own_pool() as pool, self._stop.calling(partial(driver.close_pool, pool)):
            claim, pause = partial(driver.claim, pool=pool), partial(driver.pause, pool=pool)
            while job := steps.run(self._next_job(claim, pause)):
                yield job
                self._require_settled(job)

    def work(
        self, handler: Callable[[Job], object], *, concurrency: int = 8, time_limit: Duration | None = None
    ) -> None:
        """Call `handler(job)` for each item, in `concurrency` threads and through any outage.

        A job is acknowledged when its handler returns. An exception is logged, and gives the item back.
        The jobs of a worker that dies come back one by one, after one to two times the queue's `ttl`.

        After `stop`, the call takes no more items, waits for the running jobs and returns. In the main
        thread SIGTERM does the same, and a signal handler that the program had set is still called. Ctrl-C,
        a handler's SystemExit and errors that will not pass, like Denied, are raised after the running jobs.

        Args:
            time_limit: a job that takes longer fails: its item goes back, `job.lost` is set, and it can no
                longer be acknowledged. Its thread takes no item until the handler returns, but a stop does
                not wait for it. Meanwhile, further deliveries of that item to this worker fail without
                running. If all threads are stuck like that for two seconds, the call raises TimeoutError.
        """
        Worker(self, handler, concurrency, time_limit).run()

    def _may_share(self) -> bool:
        """The main thread sends alone, for the reason in `Coalescer.call`."""
        return threading.current_thread() is not threading.main_thread() and super()._may_share()

    def _run_aside(self, work: steps.Steps[None]) -> None:
        self._driver.in_thread(partial(steps.run, work), Latch())
