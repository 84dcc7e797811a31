"""Leases, locks and offices of the blocking client, kept by a thread while their block runs."""

from __future__ import annotations

import threading
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING

from kvstore import forks
from kvstore.client import coordination as claim_plans
from kvstore.client.blocking.driver import Driver, Latch, event
from kvstore.client.clock import claim_s
from kvstore.client.coordination import Acquisition, Claim, Claimed, ClaimOptions, ClaimQueue, Granted
from kvstore.errors import KvError, LockLost

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

LEAVE_S_MAX = 2.5
"""How long the end of a block waits for the claim to be given back. That goes on without it."""


class Renewer(forks.PerProcess):
    """Renews one claim and gives it back, in a thread of its own: nothing that strikes the block's thread, as
    a second Ctrl-C does while the block ends, leaves the claim to nobody."""

    def __init__(self, driver: Driver, claim: Claim, release: claim_plans.Release) -> None:
        super().__init__()
        self._claim = claim
        self._lost = threading.Event()
        self._driver, self._release = driver, release
        self._end = Latch()
        self._thread: threading.Thread | None = None
        self._is_inherited = False

    @property
    def claim(self) -> Claim:
        self._notice_fork()
        return self._claim

    @property
    def lost(self) -> threading.Event:
        self._notice_fork()
        return self._lost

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
            self._lost.set()
        self._end.wait()
        self._notice_fork()  # as a greenlet, this thread survives a fork
        if self._is_inherited:
            return
        if not claim.is_over:
            claim.end(LockLost("its client was closed"))
            self._lost.set()
        with suppress(KvError):
            driver = self._driver
            driver.drive(claim.release(driver.core, self._release, driver.timeout_s, event()))

    def stop(self) -> None:
        """Let the thread give it back, without waiting for that."""
        self._end.release()

    def leave(self) -> bool:
        """The block has ended: give it back. True if it was held until now."""
        is_lost = self.claim.is_lost
        if is_lost:
            self._lost.set()
        self._claim.end(self._claim.why_lost)
        self._end.release()
        if self._thread is not None:
            self._thread.join(LEAVE_S_MAX)
        return not is_lost

    def _on_fork(self) -> None:
        """The parent has it, and gives it back. Whatever was waiting for the old event is not here."""
        self._thread, self._is_inherited = None, True
        self._claim.inherit()
        self._lost = threading.Event()
        self._lost.set()


class Lease:
    """A lease: keys that are put with `lease=lease.id` go when it ends. Made by `kv.grant(ttl)`.

        with kv.grant(10) as lease:      # renewed while the block runs, revoked at its end
            kv.put("workers/7", "here", lease=lease.id)

    Outside of a block nothing renews it but `keep_alive`. Leaving a block whose lease was lost raises
    LeaseNotFound.
    """

    def __init__(self, driver: Driver, granted: Granted, claim: Claim) -> None:
        self.id = granted.id
        self.ttl = granted.ttl_s
        """Seconds that a renewal lasts."""
        self._driver = driver
        self._renewer = Renewer(driver, claim, claim_plans.revoke(self.id))

    def __del__(self) -> None:
        self._renewer.stop()

    @property
    def lost(self) -> threading.Event:
        """Set, while the block runs, when the lease has ended or cannot be known to last."""
        return self._renewer.lost

    @property
    def remaining(self) -> float:
        """Seconds for which it surely lasts, by this machine's clock."""
        return self._renewer.claim.remaining_s

    def keep_alive(self, *, timeout: Duration | None = None) -> float:
        """Renew, and return for how long it surely lasts. Raises LeaseNotFound."""
        if self._renewer.claim.why_lost is not None:
            raise claim_plans.lost(self._renewer.claim, self.id, "lease")
        limit_s = self._driver.limit(timeout)
        return self._driver.drive(self._renewer.claim.renew(self._driver.core, limit_s, event()))

    def revoke(self, *, timeout: Duration | None = None) -> bool:
        """End it and delete its keys. False if it had ended before."""
        self._renewer.claim.end()
        was_there = self._driver.call(claim_plans.revoke(self.id), timeout)
        self._renewer.claim.gone()
        return was_there

    def __enter__(self) -> Lease:
        self._renewer.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._renewer.leave() and error is None:
            raise claim_plans.lost(self._renewer.claim, self.id, "lease")


class Held:
    """A lock or an office that is held: what `with kv.lock(...)` and `kv.elect(...)` give."""

    def __init__(
        self, driver: Driver, queue: ClaimQueue, claimed: Claimed, claim: Claim, name: str | bytes
    ) -> None:
        self.fence = claimed.fence
        """Greater than that of every earlier holder. What the lock protects should refuse lower ones."""
        self.token = claimed.token
        self._queue, self._name = queue, name
        self._renewer = Renewer(driver, claim, queue.release(self.token))
        self._renewer.start()

    def __del__(self) -> None:
        self._renewer.stop()

    @property
    def lost(self) -> threading.Event:
        """Set when it is held no more, or cannot be known to be: renewals failed for the whole TTL."""
        return self._renewer.lost

    @property
    def remaining(self) -> float:
        """Seconds for which it is surely held, by this machine's clock."""
        return self._renewer.claim.remaining_s

    @property
    def is_held(self) -> bool:
        """Whether it is surely held now. Up to date even where a stopped process has just gone on and
        `lost` could not be set yet."""
        return self._renewer.claim.remaining_s > 0

    def check(self) -> None:
        """Raise LockLost unless it is surely held now."""
        if not self.is_held:
            raise claim_plans.lost(self._renewer.claim, self._name, self._queue.what)

    def __enter__(self) -> Held:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._renewer.leave() and error is None:
            raise claim_plans.lost(self._renewer.claim, self._name, self._queue.what)


def acquire(driver: Driver, queue: ClaimQueue, options: ClaimOptions, name: str | bytes) -> Held:
    acquisition = Acquisition(driver.core, queue, options, claim_s)
    try:
        claimed, claim = driver.drive(acquisition.acquire(event()))
        held = Held(driver, queue, claimed, claim, name)
        acquisition.hand_over()
    except BaseException:
        if acquisition.is_open:
            driver.in_background(acquisition.give_up(event()))
        raise
    return held


def grant(driver: Driver, ttl: Duration, lease: str | None, timeout: Duration | None) -> Lease:
    sent_at = claim_s()
    granted = driver.call(claim_plans.grant(ttl, lease), timeout)
    return Lease(driver, granted, claim_plans.lease_claim(granted, sent_at, claim_s))
