"""Work queues of the blocking client. A thread renews each item that is held."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, overload

from kvstore.client.base.queue import AGAIN_S, JobCommands, QueueCommands
from kvstore.client.blocking.coordination import Renewer
from kvstore.client.telemetry import with_spans
from kvstore.errors import KvError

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
        if self._is_open and error is None:
            self.ack(timeout=self._patience_s)
        elif self._is_open:
            self._is_settled = True
            self._renewer.leave()


@with_spans(object, put="queue.put", length="queue.length", info="queue.info", delete="queue.delete")
class Queue(QueueCommands[Job]):
    """A work queue, from `kv.queue(name)`. Threads may share it.

        for job in queue:
            with job:
                send_mail(job.value)

    The loop waits for items, outlasts outages of the cluster, and ends when the client is closed. It raises
    RuntimeError if its body neither acknowledges an item nor gives it back."""

    _job_type = Job

    @overload
    def take(self, *, wait: None = None, timeout: Duration | None = None) -> Job: ...

    @overload
    def take(self, *, wait: Duration, timeout: Duration | None = None) -> Job | None: ...

    def take(self, *, wait: Duration | None = None, timeout: Duration | None = None) -> Job | None:
        """Take the first item, which no other worker gets while this one holds it.

        Args:
            wait: return None if no item comes within this time. By default, wait forever.
            timeout: how long the cluster may be unavailable meanwhile.
        """
        return self._job_of(self._take(wait, timeout))

    def __iter__(self) -> Iterator[Job]:
        while not self._driver.is_closing:
            try:
                job = self._job_of(self._take(self._next_wait_s(), None))
            except KvError as error:
                self._survive(error)
                self._driver.pause(AGAIN_S)
                continue
            if job is not None:
                yield job
                self._require_settled(job)
