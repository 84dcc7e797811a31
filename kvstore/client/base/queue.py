"""Base classes of a work queue (`Queue`) and of an item that a worker holds (`Job`)."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from kvstore.client import arguments
from kvstore.client.base.coordination import Flag
from kvstore.client.base.driver import BaseDriver
from kvstore.client.clock import claim_s
from kvstore.client.coordination import Claim, Release
from kvstore.client.plan import ApiCall
from kvstore.client.queues import QueueCalls, QueueInfo, Taken, Taking
from kvstore.errors import InvalidArgument, ItemLost, KvError, OutcomeUnknown

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

log = logging.getLogger("kvstore.client")

Job = TypeVar("Job", bound="BaseJob[Any]")
Lost = TypeVar("Lost", covariant=True)

DELAY_S_MAX = 43_200
"""The nodes' bound, checked here because a refusal at the end of a failed block would go unseen."""
AGAIN_S = 0.5
"""The pause of an iteration after a take that found the cluster unavailable."""


class _Renewer(Protocol[Lost]):
    _is_inherited: bool

    @property
    def claim(self) -> Claim: ...

    @property
    def lost(self) -> Lost: ...

    def start(self) -> None: ...

    def stop(self) -> None:
        """Stop renewing, and give the item back in the background unless the claim is gone."""


class BaseJob(Generic[Flag]):
    _renewer_type: Callable[[Any, Claim, Release, str, str], _Renewer[Flag]]

    def __init__(self, queue: BaseQueue[Any], taken: Taken, claim: Claim) -> None:
        self.id = taken.id
        """What `put` returned. It is the same in each delivery, and no other item of the queue has it."""
        self.value = taken.value
        """The item's bytes."""
        self.deliveries = taken.deliveries
        """How often the item has been taken, including this time."""
        self._queue, self._token = queue, taken.token
        self._is_settled = False
        """Whether the worker has tried to acknowledge the item or to give it back."""
        self._outcome = ""
        release = queue._calls.release(taken.token, queue._retry_after_s)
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
        """An event that is set when the item may have gone back, because no renewal succeeded in time."""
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
        """Whether the end of a block must settle the item. In a forked child that is left to the parent."""
        self._renewer.claim  # noqa: B018 - notices a fork
        return not self._is_settled and not self._renewer._is_inherited

    @property
    def _patience_s(self) -> float:
        """The timeout of the ack at the end of a block, which is worth trying while the item is held."""
        return max(self._queue._driver.timeout_s, self._renewer.claim.remaining_s)

    def _enter(self) -> None:
        if self._is_settled:
            raise RuntimeError(f"{self!r} has ended: take the next one")

    def _abandon(self) -> None:
        self._is_settled = True
        self._renewer.claim.end()
        self._renewer.stop()

    def _settle(self, outcome: str, call: ApiCall[None], timeout: Duration | None) -> None:
        """Renewals end first, so that the item comes back by itself if the call fails."""
        driver = self._queue._driver
        limit_s = driver.limit(timeout)
        if self._outcome == outcome:
            return driver.ready(None)
        if self._outcome:
            raise RuntimeError(f"{self!r} has been {self._outcome} already")
        self._is_settled = True
        self._renewer.claim.gone()
        self._renewer.stop()
        return driver.call_then(call, limit_s, lambda _: setattr(self, "_outcome", outcome))


class JobCommands(BaseJob[Flag]):
    def ack(self, *, timeout: Duration | None = None) -> None:
        """Acknowledge the item, which deletes it. A second call does nothing.

        Raises:
            ItemLost: the item has come back or was deleted, and another worker may have it.
        """
        return self._settle("acknowledged", self._queue._calls.ack(self._token), timeout)

    def release(self, *, delay: Duration = 0, timeout: Duration | None = None) -> None:
        """Give the item back. A take can get it again after `delay`. Raises ItemLost, like `ack`."""
        delay_s = arguments.seconds(delay, "delay", may_be_zero=True)
        return self._settle("given back", self._queue._calls.release(self._token, delay_s), timeout)


class BaseQueue(Generic[Job]):
    _job_type: type[Job]

    def __init__(
        self, driver: BaseDriver, namespace: bytes, name: str, ttl: Duration, retry_after: Duration
    ) -> None:
        self.name = arguments.encodable_text(name, "the name of a queue")
        """The name that `queue` was given."""
        self._driver = driver
        self._calls = QueueCalls(name and namespace + name.encode())
        self._ttl_s = arguments.seconds(ttl, "ttl")
        self._retry_after_s = arguments.seconds(retry_after, "retry_after", may_be_zero=True)
        if self._retry_after_s > DELAY_S_MAX:
            raise InvalidArgument(f"retry_after must be at most {DELAY_S_MAX} s, got {retry_after!r}")
        self._has_contact = False

    def __repr__(self) -> str:
        return f"<queue {self.name!r}>"

    def _take(self, wait: Duration | None, timeout: Duration | None) -> tuple[Taken, Claim] | None:
        wait_s = math.inf
        if wait is not None:
            wait_s = arguments.seconds(wait, "wait", may_be_zero=True, may_be_endless=True)
        driver = self._driver
        taking = Taking(driver.core, self._calls, self._ttl_s, claim_s)
        plan = taking.take(wait_s, driver.limit(timeout), driver.event())
        return driver.claim(plan, lambda: taking.give_up(driver.event()))

    def _job_of(self, found: tuple[Taken, Claim] | None) -> Job | None:
        self._has_contact = True
        return None if found is None else self._job_type(self, *found)

    def _next_wait_s(self) -> float | None:
        """An iteration's first take does not wait, so that it soon knows whether the cluster is there."""
        return None if self._has_contact else 0.0

    def _survive(self, error: KvError) -> None:
        """Raise the error of a take, unless an iteration should go on after it."""
        if self._driver.is_closing:
            return
        if not self._has_contact or not (error.retryable or isinstance(error, OutcomeUnknown)):
            raise error
        log.warning("cannot take from queue %r, and keep trying: %s", self.name, error)

    def _require_settled(self, job: Job) -> None:
        if job._is_open:
            job._abandon()
            raise RuntimeError(
                f"the loop went on without ack() or release() of {job!r}, which goes back: "
                "put the loop's body in `with job:`"
            )


class QueueCommands(BaseQueue[Job]):
    def put(self, value: str | bytes, *, timeout: Duration | None = None) -> int:
        """Append an item, and return its id. Text is encoded as UTF-8."""
        return self._driver.call(self._calls.put(value), timeout)

    def length(self, *, timeout: Duration | None = None) -> int:
        """Count the items that have not been acknowledged, whether they are waiting or held."""
        return self._driver.call_then(self._calls.info(), self._driver.limit(timeout), _length)

    def info(self, *, timeout: Duration | None = None) -> QueueInfo:
        """Count the items that are waiting, and those that are held."""
        limit_s = self._driver.limit(timeout)
        return self._driver.call_then(
            self._calls.info(), limit_s, lambda found: replace(found, name=self.name)
        )

    def delete(self, *, timeout: Duration | None = None) -> int:
        """Delete all items, also those that are held, and return their number. The queue stays usable."""
        return self._driver.call(self._calls.delete(), timeout)


def _length(found: QueueInfo) -> int:
    return found.waiting + found.held
