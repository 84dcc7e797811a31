"""Base classes of a work queue (`Queue`) and of an item that a worker holds (`Job`)."""

from __future__ import annotations

import logging
import math
import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Protocol, TypeVar

from kvstore.client import arguments
from kvstore.client.base.coordination import Flag
from kvstore.client.base.driver import BaseDriver
from kvstore.client.base.supervisor import Stop, Supervisor, is_outage, set_at_sigterm
from kvstore.client.base.txn import may_run_again
from kvstore.client.clock import claim_s
from kvstore.client.coordination import HeldClaim, Release
from kvstore.client.queues import (
    DELAY_S_MAX,
    TTL_S_MAX,
    QueueCalls,
    QueueInfo,
    QueueItem,
    Retries,
    Taken,
    Taking,
    dead_letters,
)
from kvstore.client.steps import Steps
from kvstore.client.transport.plan import ApiCall, Plan
from kvstore.errors import ItemLost, KvError

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

log = logging.getLogger("kvstore.client")

Job = TypeVar("Job", bound="BaseJob[Any]")
Lost = TypeVar("Lost", covariant=True)

CONCURRENCY_MAX = 1000
START_CHECK_S = 0.05


@dataclass(slots=True)
class _Start:
    """The first phase of `work`, in which only one of its threads or tasks takes items. `Slot` explains
    why."""

    until_s: float

    @property
    def is_over(self) -> bool:
        return claim_s() >= self.until_s


class Slot(NamedTuple):
    """One thread or task of `work`.

    A job that crashes its process also interrupts the jobs that run beside it, and would do so again if they
    were redelivered together. So each slot holds its items with a different TTL, which makes them come back
    one by one. But all those TTLs may have expired by the time a new process starts, so `work` begins by
    running one job at a time. That phase ends when it gets an item that was never delivered before, when the
    queue is empty, or after one TTL."""

    is_first: bool
    ttl_s: float
    start: _Start


class _Renewer(Protocol[Lost]):
    _is_inherited: bool
    _release: Release

    @property
    def claim(self) -> HeldClaim: ...

    @property
    def lost(self) -> Lost: ...

    def start(self) -> None: ...

    def stop(self) -> None:
        """Stop renewing, and give the item back in the background unless the claim is gone."""


class BaseJob(Generic[Flag]):
    _renewer_type: Callable[[Any, HeldClaim, Release, str, str], _Renewer[Flag]]

    def __init__(self, queue: BaseQueue[Any], taken: Taken, claim: HeldClaim) -> None:
        self.id = taken.id
        """The item's id, which `put` returned. It is the same in each delivery, and no other item of the
        queue has it."""
        self.value = taken.value
        """The item's bytes."""
        self.deliveries = taken.deliveries
        """How often the item has been taken, including this time."""
        self._queue, self._token = queue, taken.token
        self._is_settled = False
        """Whether the worker has tried to acknowledge the item or to give it back."""
        self._outcome = ""
        self._is_in_loop = False
        self._delay_s = queue._retries.delay_s(taken.deliveries)
        release = queue._calls.release(taken.token, self._delay_s)
        self._renewer = type(self)._renewer_type(
            queue._driver, claim, release, queue.name, f"job {self.id} of queue"
        )
        self._renewer.start()

    def __repr__(self) -> str:
        return f"<job {self.id} of queue {self._queue.name!r}, delivery {self.deliveries}>"

    def __del__(self) -> None:
        if not self._renewer.claim.is_over:
            log.warning("%s was dropped without ack() or release(), and goes back", repr(self))
            self._abandon()

    @property
    def text(self) -> str:
        """The value as UTF-8. Raises UnicodeDecodeError for other bytes."""
        return self.value.decode()

    @property
    def lost(self) -> Flag:
        """An event that is set when the item may have gone back to the queue, because no renewal succeeded in
        time."""
        return self._renewer.lost

    @property
    def is_held(self) -> bool:
        """Whether this worker certainly holds the item now."""
        return self._renewer.claim.remaining_s > 0

    def check(self) -> None:
        """Raise ItemLost unless this worker certainly holds the item now."""
        if not self.is_held:
            raise ItemLost(f"{self!r} is no longer held")

    @property
    def _is_open(self) -> bool:
        """Whether the item must still be acknowledged or given back. A forked child leaves that to its
        parent."""
        self._renewer.claim  # noqa: B018 - notices a fork
        return not self._is_settled and not self._renewer._is_inherited

    @property
    def _patience_s(self) -> float:
        """The timeout of the ack at the end of a `with` block. The ack is worth retrying for as long as the
        hold lasts."""
        return max(self._queue._driver.timeout_s, self._renewer.claim.remaining_s)

    def _enter(self) -> None:
        if self._is_settled:
            raise RuntimeError(f"{self!r} has ended: take the next one")

    def _on_failure(self, error: BaseException) -> None:
        """Prepare the release at the end of a failed `with` block. The error is sent only with
        `max_deliveries`, because only dead letters show it, and an older cluster would refuse it."""
        self._is_settled = True
        if self._queue._retries.deliveries_max is not None:
            text = "".join(traceback.format_exception_only(error)).strip()
            self._renewer._release = self._queue._calls.release(self._token, self._delay_s, text)

    def _on_ack_failure(self, error: KvError) -> None:
        """Raise the error of the ack at the end of a `with` block. In a worker's loop, an outage or a lost
        hold is only logged, so that the loop goes on."""
        if not self._is_in_loop or not (isinstance(error, ItemLost) or is_outage(error)):
            raise error
        log.warning("%s is done, but its acknowledgement failed, so it may run again: %s", repr(self), error)

    def _on_committed(self) -> None:
        """Note that a transaction has acknowledged the item, and stop renewing its hold."""
        self._outcome = "acknowledged"
        self._end_renewals()

    def _end_renewals(self) -> None:
        self._is_settled = True
        self._renewer.claim.gone()
        self._renewer.stop()

    def _abandon(self) -> None:
        self._is_settled = True
        self._renewer.claim.end()
        self._renewer.stop()

    def _settle(self, outcome: str, call: ApiCall[None], timeout: Duration | None) -> None:
        """Acknowledge the item or give it back, once. Renewals stop first, so that the hold expires if the
        call fails."""
        driver = self._queue._driver
        limit_s = driver.limit(timeout)
        if self._outcome == outcome:
            return driver.ready(None)
        if self._outcome:
            raise RuntimeError(f"{self!r} has been {self._outcome} already")
        self._end_renewals()
        return driver.call_then(call, limit_s, lambda _: setattr(self, "_outcome", outcome))


class JobCommands(BaseJob[Flag]):
    def ack(self, *, timeout: Duration | None = None) -> None:
        """Acknowledge the item, which deletes it. A second call does nothing.

        Raises:
            ItemLost: the item has come back or was deleted, and another worker may have it.
        """
        return self._settle("acknowledged", self._queue._calls.ack(self._token), timeout)

    def release(self, *, delay: Duration = 0, error: str = "", timeout: Duration | None = None) -> None:
        """Give the item back. A take can get it again after `delay`. If the item becomes a dead letter,
        `error` is stored with it. Raises ItemLost, like `ack`."""
        delay_s = arguments.seconds(delay, "delay", may_be_zero=True)
        call = self._queue._calls.release(self._token, delay_s, arguments.text(error, "error"))
        return self._settle("given back", call, timeout)


class BaseQueue(Generic[Job]):
    _job_type: type[Job]

    def __init__(
        self,
        driver: BaseDriver,
        namespace: bytes,
        name: str,
        ttl: Duration,
        retry_after: Duration,
        backoff: float = 1.0,
        max_retry_after: Duration = DELAY_S_MAX,
        max_deliveries: int | None = None,
    ) -> None:
        self.name = arguments.encodable_text(name, "the name of a queue")
        """The queue's name, as it was given to `kv.queue`."""
        self._driver = driver
        self._calls = QueueCalls(name and namespace + name.encode())
        self._ttl_s = arguments.seconds(ttl, "ttl")
        self._retries = Retries.of(retry_after, backoff, max_retry_after, max_deliveries)
        self._stop = Stop()
        self._has_contact = False

    def __repr__(self) -> str:
        return f"<queue {self.name!r}>"

    def stop(self) -> None:
        """Make `work` and all loops over this object end once their running jobs are done. Any that start
        later end at once. It does not wait. Any thread, a job or a signal handler may call it."""
        self._stop.set()

    def _take(self, wait: Duration | None, timeout: Duration | None) -> tuple[Taken, HeldClaim] | None:
        wait_s = math.inf
        if wait is not None:
            wait_s = arguments.seconds(wait, "wait", may_be_zero=True, may_be_endless=True)
        elif timeout is not None:
            message = "take(timeout=) limits only an outage: give wait= too, or it waits for an item for ever"
            warnings.warn(message, RuntimeWarning, stacklevel=3)
        return self._driver.claim(*self._plans(wait_s, timeout))

    def _plans(
        self, wait_s: float, timeout: Duration | None = None, slot: Slot | None = None
    ) -> tuple[Plan[tuple[Taken, HeldClaim] | None], Callable[[], Plan[None] | None]]:
        """Return the arguments of the driver's `claim` for one take."""
        driver, ttl_s = self._driver, slot.ttl_s if slot else self._ttl_s
        taking = Taking(driver.core, self._calls, ttl_s, claim_s, self._retries.deliveries_max)
        plan = taking.take(wait_s, driver.limit(timeout), driver.event())
        return plan, lambda: taking.give_up(driver.event())

    def _job_of(self, found: tuple[Taken, HeldClaim] | None) -> Job | None:
        self._has_contact = True
        return None if found is None else self._job_type(self, *found)

    def _next_job(
        self, stop: Stop, claim: Callable[..., Any], pause: Callable[[float], object], slot: Slot | None
    ) -> Steps[Job | None]:
        """Wait for a loop's next job, or return None when the loop should end. Outages are waited out. But a
        `for` loop fails if the cluster has never answered, because the address may be wrong."""

        def is_over() -> bool:
            return stop.is_set or self._driver.is_closing

        def take(wait_s: float) -> Any:
            return claim(*self._plans(wait_s, slot=slot))

        supervisor, job = Supervisor(f"the wait for queue {self.name!r}", log, is_over, pause), None
        try:
            if not (slot or self._has_contact or is_over()):
                job = self._job_of((yield take(0.0)))
            while slot and not (job or slot.start.is_over or is_over()):
                if slot.is_first:
                    job = self._job_of((yield from supervisor.win(lambda: take(0.0))))
                    if job is None or job.deliveries == 1:
                        slot.start.until_s = -math.inf
                else:
                    yield pause(START_CHECK_S)
            if job is None and not is_over():
                job = self._job_of((yield from supervisor.win(lambda: take(math.inf))))
        except KvError:
            if not is_over():
                raise
        if job is not None:
            job._is_in_loop = True
        return job

    @contextmanager
    def _working(self, handler: object, concurrency: int) -> Iterator[Stop]:
        """Check the arguments of `work`, and yield a `Stop` for this one call, which `stop` and SIGTERM
        set."""
        if not callable(handler):
            raise TypeError(f"the handler must be a function that takes a job, not {type(handler).__name__}")
        arguments.integer(concurrency, "concurrency", 1, CONCURRENCY_MAX)
        stop = Stop()
        with self._stop.calling(stop.set), set_at_sigterm(stop):
            yield stop

    def _slots(self, count: int) -> list[Slot]:
        start = _Start(claim_s() + self._ttl_s)
        step_s = max(0.0, min(self._ttl_s, TTL_S_MAX - self._ttl_s)) / count
        return [Slot(index == 0, self._ttl_s + index * step_s, start) for index in range(count)]

    def _require_settled(self, job: Job) -> None:
        if job._is_open:
            job._abandon()
            raise RuntimeError(
                f"the loop went on without ack() or release() of {job!r}, which goes back: "
                "put the loop's body in `with job:`"
            )


class QueueCommands(BaseQueue[Job]):
    def put(self, value: str | bytes, *, delay: Duration = 0, timeout: Duration | None = None) -> int:
        """Append an item, and return its id. Text is encoded as UTF-8. No take gets it before `delay`."""
        if may_run_again():
            message = "queue.put() inside transact() is repeated with each run: use t.enqueue(queue, value)"
            warnings.warn(message, RuntimeWarning, stacklevel=3)
        delay_s = arguments.seconds(delay, "delay", may_be_zero=True)
        return self._driver.call(self._calls.put(value, delay_s), timeout)

    def peek(self, *, timeout: Duration | None = None) -> QueueItem | None:
        """Return the item that a take would get, or None, and leave it in the queue."""
        return self._driver.call(self._calls.peek(), timeout)

    def dead_letters(self, *, limit: int | None = None, timeout: Duration | None = None) -> list[QueueItem]:
        """Return the items that have used up `max_deliveries`. `timeout` applies to each page of them."""
        driver = self._driver
        limit = None if limit is None else arguments.integer(limit, "limit")
        return driver.drive(
            dead_letters(driver.core, self._calls, limit, driver.limit(timeout), driver.event())
        )

    def retry_dead(self, id: int | None = None, *, timeout: Duration | None = None) -> int:
        """Put one dead letter back, or all, with a new count of deliveries. Returns their number."""
        return self._driver.call(self._calls.retry_dead(id), timeout)

    def delete_dead(self, id: int | None = None, *, timeout: Duration | None = None) -> int:
        """Delete one dead letter, or all, and return their number."""
        return self._driver.call(self._calls.delete_dead(id), timeout)

    def length(self, *, timeout: Duration | None = None) -> int:
        """Count the items that are waiting or held. Dead letters do not count."""
        return self._driver.call_then(self._calls.info(), self._driver.limit(timeout), _length)

    def info(self, *, timeout: Duration | None = None) -> QueueInfo:
        """Count the items that are waiting, held and dead, and tell the age of the oldest."""
        limit_s = self._driver.limit(timeout)
        return self._driver.call_then(
            self._calls.info(), limit_s, lambda found: replace(found, name=self.name)
        )

    def delete(self, *, timeout: Duration | None = None) -> int:
        """Delete all items, also held and dead ones, and return their number. The queue stays usable."""
        return self._driver.call(self._calls.delete(), timeout)


SPANS = {name: f"queue.{name}" for name in vars(QueueCommands) if not name.startswith("_")}


def _length(found: QueueInfo) -> int:
    return found.waiting + found.held
