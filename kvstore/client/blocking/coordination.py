"""Leases, locks and elections of the blocking client, which a thread renews while their block runs.

A claim is a lease, lock or leadership that the client holds, and that expires unless it is renewed.
"""

import threading
from typing import TYPE_CHECKING

from kvstore.base.interruptions import Latch, ignoring
from kvstore.client import coordination as claim_plans
from kvstore.client.base.coordination import BaseHeld, BaseRenewer, LeaseCommands, owed_revoke
from kvstore.client.blocking.driver import Driver, event
from kvstore.client.clock import claim_s
from kvstore.client.coordination import Acquisition, ClaimOptions, ClaimQueue, HeldClaim
from kvstore.errors import KvError, LockLost

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

LEAVE_S_MAX = 2.5
"""How long the end of a block waits for the release, which then continues in the background."""


class Renewer(BaseRenewer[threading.Event]):
    """Renews and releases a claim in a separate thread. So the release happens even if the user's thread is
    interrupted on its way out of the `with` block, for example by a second Ctrl-C."""

    _driver: Driver
    _flag_type = threading.Event

    def __init__(
        self, driver: Driver, claim: HeldClaim, release: claim_plans.Release, name: str | bytes, what: str
    ) -> None:
        super().__init__(driver, claim, release, name, what)
        self.holder: Held | None = None
        """Keeps the result of `Lock.acquire` alive. The caller may drop that `Held` object, whose finalizer
        would then free the lock."""
        self._end = Latch()
        self._is_left_to_expire = False
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        self._notice_fork()
        if not self._is_inherited:
            self._thread = self._driver.in_thread(self._keep, self._end)

    def _keep(self) -> None:
        claim = self._claim
        try:
            self._driver.drive(claim.keep(self._driver.core), self._end)
        except KvError as error:
            if not self._end.wait(0):
                claim.end(error)
        if claim.why_lost is not None:
            self._report_loss()
        self.holder = None
        self._end.wait()
        self._notice_fork()  # under gevent, this thread is a greenlet and survives a fork
        if self._is_inherited or self._is_left_to_expire:
            return
        if not claim.is_over:
            claim.end(
                LockLost("its client was closed" if self._driver.is_closing else "its block was abandoned")
            )
            self._report_loss()
        self._release_or_give_up()

    def _release_or_give_up(self) -> None:
        try:
            self._driver.drive(self._release_now())
        except KvError:
            self._give_up()

    def stop(self) -> None:
        """Have a thread release the claim, without waiting for it."""
        self._end.set()
        if self._is_left_to_expire and not self._is_inherited:
            self._is_left_to_expire = False
            # If no thread can be started, the claim is left to expire.
            with ignoring(RuntimeError):
                self._thread = self._driver.in_thread(self._release_or_give_up, self._end)

    def drop(self) -> None:
        """End the thread. A lost claim is not released, because the loss may be why it was dropped."""
        self._is_left_to_expire = self._claim.is_lost and not self._end.is_set()
        self._end.set()

    def leave(self) -> bool:
        """Release the claim at the end of the block, and return whether it was held until now."""
        was_held = self._end_claim()
        self.stop()
        if self._thread is not None:
            self._thread.join(LEAVE_S_MAX)
        return was_held and self._was_held_to_release()

    def _on_fork(self) -> None:
        self._thread = None
        super()._on_fork()


class Lease(LeaseCommands[threading.Event]):
    """A lease, created by `kv.grant(ttl)`. Keys that are put with `lease=lease.id` are deleted when it ends.

        with kv.grant(10) as lease:
            kv.put("workers/7", "here", lease=lease.id)

    A block of `with` renews it, and revokes it at the end. If it was lost, the end of the block raises
    LeaseNotFound. Outside of a block, only `keep_alive` renews it."""

    _renewer: Renewer
    _renewer_type = Renewer

    def __del__(self) -> None:
        if hasattr(self, "_renewer"):  # `__init__` may have been interrupted
            self._renewer.drop()

    def __enter__(self) -> Lease:
        self._renewer.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if not self._renewer.leave() and error is None:
                raise self._renewer.lost_error()
        finally:
            self._renewer.stop()  # `leave` may have been interrupted


class Held(BaseHeld[threading.Event]):
    """A lock or a permit that is held, or the leadership of an election: what a `Lock` gives to its `with`
    block, and returns from `acquire`."""

    _renewer: Renewer
    _renewer_type = Renewer

    def __del__(self) -> None:
        if hasattr(self, "_renewer"):  # `__init__` may have been interrupted
            self._renewer.drop()

    def release(self) -> None:
        """Release the lock, from any thread or task. Raises LockLost if it was not held throughout."""
        try:
            self._check_unreleased()
            self.__exit__(None, None, None)
        finally:
            self._abandon()

    def _abandon(self) -> None:
        """Have the lock released in the background, if an interruption has prevented its release."""
        self._is_released = True
        self._renewer.stop()

    def __enter__(self) -> Held:
        self._check_unreleased()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._is_released = True
        try:
            if not self._renewer.leave() and error is None:
                raise self._renewer.lost_error()
        finally:
            self._renewer.stop()  # `leave` may have been interrupted


def acquire(driver: Driver, queue: ClaimQueue, options: ClaimOptions, name: str | bytes) -> Held:
    acquisition = Acquisition(driver.core, queue, options, claim_s)
    claimed, claim = driver.claim(
        acquisition.acquire(event()),
        lambda: acquisition.give_up(event(), lambda: driver.is_closing) if acquisition.is_open else None,
    )
    try:
        held = Held(driver, queue, claimed, claim, name)
        held._renewer.start()
        acquisition.hand_over()
    except BaseException:
        if acquisition.is_open:
            driver.in_background(acquisition.give_up(event(), lambda: driver.is_closing))
        raise
    return held


def grant(driver: Driver, ttl: Duration, lease: str | None, timeout: Duration | None) -> Lease:
    if revoke := owed_revoke(driver, lease):
        driver.call(revoke, timeout)
    sent_at = claim_s()
    granted = driver.call(claim_plans.grant(ttl, lease), timeout)
    return Lease(driver, granted, claim_plans.lease_claim(granted, sent_at, claim_s))
