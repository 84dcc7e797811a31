"""What the lock objects of both clients share. A semaphore and an election are such objects too."""

from __future__ import annotations

import os
import socket
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

from kvstore.client import arguments
from kvstore.client.base.coordination import BaseHeld, log
from kvstore.client.base.driver import BaseDriver
from kvstore.client.coordination import ClaimOptions, ClaimQueue
from kvstore.errors import DiskFull, InvalidArgument, KvError, Locked, LockLost, OutcomeUnknown

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

Held = TypeVar("Held", bound=BaseHeld[Any])

CAMPAIGN_PAUSE_S: Final = 1.0
"""The pause of `lead` after a campaign has failed."""


class _Hold(NamedTuple):
    owner: Any
    """The thread or task that acquired it."""
    is_block: bool


class BaseLock(Generic[Held]):
    """Each acquisition is a claim of its own in the store, so threads or tasks that share this object exclude
    each other like separate programs. The object only remembers which of them has which claim."""

    def __init__(
        self, driver: BaseDriver, queue: ClaimQueue, options: ClaimOptions, name: str | bytes
    ) -> None:
        self._driver, self._queue, self._options, self._name = driver, queue, options, name
        self._holds: dict[Held, _Hold] = {}

    def __repr__(self) -> str:
        return f"<{self._queue.what} {self._name!r}>"

    @staticmethod
    def _caller() -> Any:
        """Return the current thread or task."""
        raise NotImplementedError

    @staticmethod
    def _has_ended(owner: Any) -> bool:
        raise NotImplementedError

    def _named_queue(self) -> ClaimQueue:
        """The default name of the holder is found for each claim, because the process may have forked."""
        if self._queue.value is not None:
            return self._queue
        return self._queue._replace(value=holder_name())

    def _before_acquire(self, blocking: bool, wait: Duration | None) -> ClaimOptions:
        """Check a call of `acquire`, and return its options."""
        if not isinstance(blocking, bool):
            raise TypeError("blocking must be True or False; for a time, write acquire(wait=SECONDS)")
        if not blocking and wait is not None:
            raise InvalidArgument("give either blocking=False or wait")
        caller, is_exclusive = self._caller(), self._queue.permits == 1
        for held, hold in list(self._holds.items()):
            is_own = is_exclusive and hold.owner is caller
            if is_own and held.is_held and blocking:
                raise RuntimeError(f"{self!r} is not reentrant, and this thread or task already holds it")
            if not hold.is_block and (held._is_released or (is_own and not held.is_held)):
                self._holds.pop(held, None)
        if wait is None:
            return self._options if blocking else self._options._replace(wait_s=0.0)
        wait_s = arguments.seconds(wait, "wait", may_be_zero=True, may_be_endless=True)
        return self._options._replace(wait_s=wait_s)

    def _remember(self, held: Held, *, is_block: bool) -> Held:
        self._holds[held] = _Hold(self._caller(), is_block)
        return held

    def _forget(self, *, is_block: bool) -> Held:
        """Remove and return the hold that the caller gives up: its own latest.

        Failing that, a block takes the oldest, since frameworks enter and leave one block in different
        threads. `release` takes only one whose owner has ended, like the task of `asyncio.wait_for`.
        Otherwise a `finally` after a failed `acquire` would free another caller's lock."""
        caller = self._caller()
        holds = [
            (held, hold.owner)
            for held, hold in list(self._holds.items())
            if hold.is_block == is_block and (is_block or not held._is_released)
        ]
        own = [held for held, owner in reversed(holds) if owner is caller]
        others = [held for held, owner in holds if is_block or self._has_ended(owner)]
        for held in (*own, *others):
            if self._holds.pop(held, None) is not None:
                return held
        raise RuntimeError(
            f"this thread or task has not acquired {self!r} with this object's acquire(), or has released it "
            "already. To release it elsewhere, call release() of what acquire() returned"
        )

    def _check_campaign(self, error: KvError, *, is_first: bool) -> None:
        """Raise the error of a campaign unless another one may succeed. The first of a series is logged."""
        may_pass = error.retryable or isinstance(error, OutcomeUnknown | DiskFull | Locked | LockLost)
        if self._driver.is_closing or not may_pass:
            raise error
        if is_first:
            log.warning("the campaign for the leadership of %r failed, and goes on: %s", self._name, error)


def holder_name() -> bytes:
    """Return the default value of a lock or a leadership."""
    return os.fsencode(f"{socket.gethostname()}:{os.getpid()}")
