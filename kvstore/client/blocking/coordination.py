"""Leases, locks and elections of the blocking client, which a thread renews if their block lasts.

A claim is a lease, lock or leadership that the client holds, and that expires unless it is renewed.
"""

import sys
import threading
from typing import TYPE_CHECKING

from kvstore.base.forks import now_s
from kvstore.base.interruptions import Latch, ignoring
from kvstore.client import coordination as claim_plans
from kvstore.client.base.coordination import BaseHeld, BaseRenewer, LeaseCommands, owed_revoke
from kvstore.client.blocking.driver import SOON_S, Driver, event
from kvstore.client.clock import claim_s
from kvstore.client.coordination import RENEWALS_PER_TTL, Acquisition, ClaimOptions, ClaimQueue, HeldClaim
from kvstore.errors import KvError, LockLost

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

LEAVE_S_MAX = 2.5
"""How long the end of a block waits for the release, which then continues in the background."""


class Renewer(BaseRenewer[threading.Event]):
    """Renews and releases a claim in a separate thread. So the release happens even if the user's thread is
    interrupted on its way out of the `with` block, for example by a second Ctrl-C.

    A short block needs no such thread, and sends the release itself. Until that is answered, the driver's
    timer looks after the claim, and starts the thread when it is needed."""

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
        self._leaver: int | None = None
        """The id of the user's thread that sends the release, if the block ended without `_thread`."""
        self._has_left = False
        """Whether that release has been answered or has failed, without an interruption."""

    def start(self) -> None:
        self._notice_fork()
        if self._is_inherited:
            return
        if self._can_wait():
            self._driver.soon(self._look_after)
        else:
            self._thread = self._driver.in_thread(self._keep, self._end)

    def _look_after(self) -> bool:
        """Start the thread unless the claim is about to end without it. Returns whether to look again."""
        claim = self._claim
        if not self._lacks_thread():
            return False
        is_brief = claim.is_ending or claim.ttl_s - claim.remaining_s < SOON_S
        is_ending_alone = self._leaver is not None or (is_brief and self._can_wait())
        if is_ending_alone and not (self._end.is_set() or self._driver.is_closing):
            return True
        if self._start_thread():
            return False
        if not claim.is_over:
            claim.end(LockLost("no thread could be started to renew it"))
        if claim.is_lost:
            self._report_loss()
        return True  # A later thread can still release it.

    def _can_wait(self) -> bool:
        """Whether the thread may wait for the timer, because the first renewal is due well after that."""
        claim = self._claim
        due_s = claim.remaining_s - claim.ttl_s * (1 - 1 / RENEWALS_PER_TTL)
        return due_s > 2 * SOON_S and not self._driver.is_closing

    def _lacks_thread(self) -> bool:
        """Whether there is no thread, although the claim is yet to be released or reported as lost."""
        if self._thread is not None or self._has_left or self._is_inherited or self._is_left_to_expire:
            return False
        return not self._claim.is_gone or (self._claim.is_lost and not self._lost.is_set())

    def _start_thread(self) -> bool:
        """Start the thread if it is lacking. Returns False if no thread can be started."""
        with ignoring(RuntimeError), self._driver.lock:
            if self._lacks_thread():
                # `close` must wait for a release that another thread is sending, and not repeat it. But a
                # signal handler cannot wait for its own thread.
                bell = self._end if self._leaver in (None, threading.get_ident()) else Latch()
                self._thread = self._driver.in_thread(self._keep, bell)
            return True
        return False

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
        if self._is_inherited or self._is_left_to_expire or self._has_left:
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
        was_held, until = self._end_claim(), now_s() + LEAVE_S_MAX
        # At the interpreter's exit, a thread that will never run again may hold the driver's lock.
        if self._lacks_thread() and not sys.is_finalizing():
            try:
                self._release_here()
            finally:
                self.stop()
                if self._lacks_thread():
                    self._start_thread()
        self.stop()
        if self._thread is not None:
            self._thread.join(max(0.0, until - now_s()))
        return was_held and self._was_held_to_release()

    def _release_here(self) -> None:
        """Send the release in the user's thread, unless another thread has that task."""
        with self._driver.lock:
            if self._thread is not None or self._end.is_set():
                return
            if is_first := self._leaver is None:
                self._leaver, self.holder = threading.get_ident(), None
        if not is_first:
            self._end.wait(LEAVE_S_MAX)
            return
        try:
            self._driver.drive(self._release_now())
        except KvError:
            # Not in this thread: for lack of another, `_give_up` would wait here for the end of the outage.
            with ignoring(RuntimeError):
                self._thread = self._driver.in_thread(self._give_up, self._end)
        self._has_left = True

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
