"""Base classes of the objects that represent a lease (`Lease`) or a held lock or leadership (`Held`).

`Client` and `AsyncClient` each subclass them, to renew in a thread or in a task. A claim is a lease, lock or
leadership that the client holds, and that expires unless it is renewed.
"""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakValueDictionary

from kvstore.base import forks
from kvstore.client import coordination
from kvstore.client.base.driver import BaseDriver
from kvstore.client.coordination import Claimed, ClaimQueue, Granted, HeldClaim, Release
from kvstore.client.transport.exchange import Sleep
from kvstore.client.transport.plan import ApiCall, Plan
from kvstore.errors import KvError

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

log = logging.getLogger("kvstore.client.locks")


class Settable(Protocol):
    """`threading.Event` or `asyncio.Event`."""

    def set(self) -> None: ...
    def is_set(self) -> bool: ...


class BaseRenewer[Flag: Settable](forks.PerProcess):
    """Renews one claim in the background, and releases it in the end.

    A loss only stops the renewals. An outage may have kept the claim in the store, where it still protects
    the work of a holder that has yet to notice the loss."""

    _flag_type: type[Flag]

    def __init__(
        self, driver: BaseDriver, claim: HeldClaim, release: Release, name: str | bytes, what: str
    ) -> None:
        super().__init__()
        self._driver, self._claim, self._release = driver, claim, release
        self._name, self._what = name, what
        self._lost = self._flag_type()
        self._is_inherited = False
        self.late_release: Callable[[], ApiCall[Any]] | None = None
        """Builds the call for `HeldClaim.give_up`."""
        self.is_given_up = False
        self.owner: object = None
        """The lock's key, and the thread or task that has called `acquire`. None after the release, and for a
        claim that did not come from `acquire`."""

    @property
    def claim(self) -> HeldClaim:
        self._notice_fork()
        return self._claim

    @property
    def lost(self) -> Flag:
        self._notice_fork()
        return self._lost

    def lost_error(self) -> KvError:
        return coordination.lost(self.claim, self._name, self._what)

    def drop(self) -> None:
        """Called by the finalizer of the object that stands for the claim."""

    def _report_loss(self) -> None:
        if not self._lost.is_set():
            if self._claim.has_lapsed:
                self._driver.lapsed.append(self)
            self._lost.set()
            log.warning("%s", self.lost_error().detail)

    def _release_now(self) -> Plan[None]:
        """Return the first try of the release. If it fails, `_give_up` must follow."""
        driver, claim = self._driver, self._claim
        if claim.has_lapsed:
            self._give_up()
        late = self.late_release() if self.late_release and claim.has_lapsed else None
        return claim.release(driver.core, self._release, driver.timeout_s, driver.event(), late)

    def _give_up(self) -> None:
        driver, claim = self._driver, self.claim
        if self.late_release and not (
            self.is_given_up or claim.is_gone or self._is_inherited or driver.is_closing
        ):
            self.is_given_up, call = True, self.late_release()
            # The plan keeps this object alive, for `owed_revoke`.
            driver.in_background(self._release_later(call))

    def _release_later(self, call: ApiCall[Any]) -> Plan[None]:
        """A request has just failed. The pause spares a program that now closes its client a second wait."""
        event = yield Sleep(coordination.AGAIN_S)
        yield from self._claim.give_up(self._driver.core, call, event, lambda: self._driver.is_closing)

    def _end_claim(self) -> bool:
        """Stop renewing at the end of the block. Returns whether the claim was held until now."""
        is_lost = self.claim.is_lost
        if is_lost:
            self._report_loss()
        self._claim.end(self._claim.loss if is_lost else None)
        self.owner = None
        return not is_lost

    def _was_held_to_release(self) -> bool:
        """Call this after the release, which may have found that the lock was freed."""
        if is_lost := self._claim.is_lost:
            self._report_loss()
        return not is_lost

    def _on_fork(self) -> None:
        """In a forked child, mark the claim as lost: the parent keeps it and releases it. The child gets a
        new `lost` event, because the threads or tasks that wait on the old event do not run here."""
        self._is_inherited = True
        self._claim.inherit()
        self._lost = self._flag_type()
        self._lost.set()


class BaseLease[Flag: Settable]:
    _renewer_type: type[BaseRenewer[Flag]]

    def __init__(self, driver: BaseDriver, granted: Granted, claim: HeldClaim) -> None:
        self.id = granted.id
        """What `put` takes as `lease`."""
        self.ttl = granted.ttl_s
        """The seconds for which each renewal extends the lease."""
        self._driver = driver
        # The generation spares a later lease with this id.
        revoke = partial(coordination.revoke, self.id, granted.generation, is_holder=True)
        self._revoke = revoke()
        self._renewer = self._renewer_type(driver, claim, self._revoke, self.id, "lease")
        self._renewer.late_release = revoke
        driver.attached.setdefault(BaseLease, WeakValueDictionary())[self.id] = self._renewer

    @property
    def lost(self) -> Flag:
        """An event that is set if the lease ends, or may have expired, while the block runs."""
        return self._renewer.lost

    @property
    def remaining(self) -> float:
        """The seconds for which the lease is certain to last, by this machine's clock."""
        return self._renewer.claim.remaining_s


def owed_revoke(driver: BaseDriver, lease: str | None) -> Release | None:
    """Return the call that revokes this client's earlier lease with this id, if the client has lost it or
    given it up and the store may still have it. Send that call before the id is granted again."""
    earlier = driver.attached.get(BaseLease, {}).get(lease) if isinstance(lease, str) else None
    if earlier is None or not (earlier.claim.has_lapsed or earlier.is_given_up) or earlier._is_inherited:
        return None
    revoke: Release = earlier.late_release()
    return revoke


class LeaseCommands[Flag: Settable](BaseLease[Flag]):
    def keep_alive(self, *, timeout: Duration | None = None) -> float:
        """Renew the lease and return the new `remaining`. Raises LeaseNotFound."""
        driver, claim = self._driver, self._renewer.claim
        if claim.why_lost is not None:
            raise self._renewer.lost_error()
        return driver.drive(claim.renew(driver.core, driver.limit(timeout), driver.event()))

    def revoke(self, *, timeout: Duration | None = None) -> bool:
        """Revoke the lease, and wait until its keys are deleted. Returns False if it had already ended."""

        def finish(did_exist: bool) -> bool:
            self._renewer.claim.gone()
            return did_exist

        self._renewer.claim.end()
        call = coordination.waiting_for_keys(self._revoke)
        return self._driver.call_then(call, self._driver.limit(timeout), finish)


class BaseHeld[Flag: Settable]:
    _renewer_type: type[BaseRenewer[Flag]]

    def __init__(
        self, driver: BaseDriver, queue: ClaimQueue, claimed: Claimed, claim: HeldClaim, name: str | bytes
    ) -> None:
        self.fence = claimed.fence
        """A number greater than that of every earlier holder. The protected resource should reject a fence
        lower than one it has seen."""
        self.token = claimed.token
        self._is_released = False
        self._renewer = self._renewer_type(driver, claim, queue.release(self.token), name, queue.what)
        self._renewer.late_release = partial(queue.release, self.token)

    @property
    def lost(self) -> Flag:
        """An event that is set when the lock is lost, or may be lost because no renewal succeeded within the
        TTL."""
        return self._renewer.lost

    @property
    def remaining(self) -> float:
        """The seconds for which the lock is certain to be held, by this machine's clock, unless an
        administrator frees it."""
        return self._renewer.claim.remaining_s

    @property
    def is_held(self) -> bool:
        """Whether the lock is certainly held now. Unlike `lost`, this is also correct immediately after a
        suspended process has resumed. If an administrator frees the lock, it stays True until the next
        renewal, which comes within 10 s."""
        return self._renewer.claim.remaining_s > 0

    def check(self) -> None:
        """Raise LockLost unless the lock is certainly held now."""
        if not self.is_held:
            raise self._renewer.lost_error()

    def _check_unreleased(self) -> None:
        if self._is_released:
            raise RuntimeError("the lock has been released already")
