"""What the lock objects of both clients share. A semaphore and an election are such objects too."""

import os
import socket
import sys
from collections.abc import Iterable
from types import FrameType
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from kvstore.client import arguments
from kvstore.client.base.blocks import Blocks
from kvstore.client.base.coordination import BaseHeld, BaseRenewer, log
from kvstore.client.base.driver import BaseDriver
from kvstore.client.base.supervisor import Supervisor
from kvstore.client.coordination import ClaimOptions, ClaimQueue
from kvstore.errors import InvalidArgument, KvError

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class BaseLock[Held: BaseHeld[Any]]:
    """Each acquisition is a claim of its own in the store, so threads or tasks that share this object exclude
    each other like separate programs. The object only remembers which of them has which claim."""

    def __init__(
        self, driver: BaseDriver, queue: ClaimQueue, options: ClaimOptions, name: str | bytes
    ) -> None:
        self._driver, self._queue, self._options, self._name = driver, queue, options, name
        self._blocks: Blocks[Held] = Blocks()
        self._owners: dict[Held, object] = {}
        """For each result of `acquire`: the thread or task that called it."""
        self._acquired: WeakValueDictionary[object, BaseRenewer[Any]]
        self._acquired = driver.attached.setdefault(BaseLock, WeakValueDictionary())
        """The latest result of `acquire` for each lock and caller, from any lock object of the client."""

    def __bool__(self) -> bool:
        arguments.no_truth("a lock object", "use `with`, acquire(blocking=False) or locked()")

    def __repr__(self) -> str:
        return f"<{self._queue.what} {self._name!r}>"

    def _named_queue(self) -> ClaimQueue:
        """Return the queue with the holder's name. The default name is computed each time, because a fork
        changes the process id."""
        if self._queue.value is not None:
            return self._queue
        return self._queue._replace(value=holder_name())

    def _before_acquire(self, caller: object, blocking: bool, wait: Duration | None) -> ClaimOptions:
        """Check a call of `acquire`, and return its options."""
        if not isinstance(blocking, bool):
            raise TypeError("blocking must be True or False; for a time, write acquire(wait=SECONDS)")
        if not blocking and wait is not None:
            raise InvalidArgument("give either blocking=False or wait")
        for held, owner in list(self._owners.items()):
            is_own = self._queue.permits == 1 and owner is caller
            if is_own and held.is_held and blocking:
                raise RuntimeError(f"{self!r} is not reentrant, and this thread or task already holds it")
            if held._is_released or (is_own and not held.is_held):
                self._owners.pop(held, None)
        if wait is None:
            return self._options if blocking else self._options._replace(wait_s=0.0)
        wait_s = arguments.seconds(wait, "wait", may_be_zero=True, may_be_endless=True)
        return self._options._replace(wait_s=wait_s)

    def _own(self, held: Held, caller: object) -> None:
        """Record a result of `acquire`."""
        held._renewer.owner = self._queue.key, caller
        # The key has the caller's id, and not the caller. A task's result or traceback may refer to the
        # renewer, so a reference to the task would keep both alive for ever.
        self._acquired[self._queue.key, id(caller)] = held._renewer
        self._owners[held] = caller

    def _lapsed(self, caller: object) -> Any:
        """Return the renewer of this caller's oldest lost hold of the lock, or None.

        The store may still have that hold, and a new `acquire` would wait behind it. The caller's latest hold
        is checked too, because its loss may not have been reported yet."""
        owner = self._queue.key, caller
        found = (*self._driver.lapsed.copy(), self._acquired.get((self._queue.key, id(caller))))
        return next((each for each in found if each and each.owner == owner and each.claim.has_lapsed), None)

    def _latest(self, caller: object) -> list[Held]:
        """Return the caller's latest hold, or none."""
        return [
            held for held, owner in self._owners.copy().items() if owner is caller and not held._is_released
        ][-1:]

    def _forget(self, caller: object) -> Held:
        """Remove and return the caller's latest hold. It never takes that of another thread or task, even one
        that has ended: a `finally` after a failed `acquire` would free a lock that is in use."""
        for held in self._latest(caller):
            self._owners.pop(held, None)
            return held
        raise RuntimeError(
            f"this thread or task has not acquired {self!r} with this object's acquire(), or has released it "
            "already. To release it elsewhere, call release() of what acquire() returned"
        )

    def _end_block(self, caller: FrameType | None) -> tuple[list[Held], KvError | None]:
        """Return the holds to release at the end of a block. Also return an error if the block's own hold may
        have been lost."""
        possible, over = self._blocks.leave(caller)
        if not over:
            log.warning(
                "%r stays held until its other open blocks end, because it cannot tell which one has ended: "
                "give each wrapper of __enter__ and __exit__ a lock object of its own",
                self,
            )
        return over, self._loss_among(possible)

    def _loss_among(self, holds: Iterable[Held]) -> KvError | None:
        return next((held._renewer.lost_error() for held in holds if held._renewer.claim.is_lost), None)

    def _supervisor(self) -> Supervisor:
        what = f"the campaign for the leadership of {self._name!r}"
        return Supervisor(what, log, lambda: self._driver.is_closing, self._driver.pause)


def calling_frame() -> FrameType | None:
    """Return the frame that has called or awaited the caller of this function."""
    return sys._getframe(1).f_back


def holder_name() -> bytes:
    """Return the default value of a lock or a leadership."""
    return os.fsencode(f"{socket.gethostname()}:{os.getpid()}")
