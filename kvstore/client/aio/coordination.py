"""Leases, locks and offices of the asyncio client, renewed by a task while their block runs."""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import TYPE_CHECKING

from kvstore import forks
from kvstore.client import coordination as claim_plans
from kvstore.client.aio.driver import Driver, event
from kvstore.client.clock import claim_s
from kvstore.client.coordination import Acquisition, Claim, Claimed, ClaimOptions, ClaimQueue, Granted
from kvstore.errors import KvError, LockLost

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class Renewer(forks.PerProcess):
    """Renews one claim, in a task that ends with its owner's block, and gives it back."""

    def __init__(self, driver: Driver, claim: Claim, release: claim_plans.Release) -> None:
        super().__init__()
        self._claim = claim
        self._lost = asyncio.Event()
        self._driver, self._release = driver, release
        self._renewals: asyncio.Task[None] | None = None
        self._releasing: asyncio.Task[None] | None = None
        self._is_inherited = False

    @property
    def claim(self) -> Claim:
        self._notice_fork()
        return self._claim

    @property
    def lost(self) -> asyncio.Event:
        self._notice_fork()
        return self._lost

    def start(self) -> None:
        self._notice_fork()
        if self._is_inherited:
            return
        self._driver.open_claims.add(self)
        # Not of a TaskGroup: that would wrap whatever the block raises.
        self._renewals = asyncio.get_running_loop().create_task(self._renew(), name="kvstore-renewals")

    async def _renew(self) -> None:
        try:
            await self._driver.drive(self._claim.keep(self._driver.core))
        except KvError as error:
            self._claim.end(error)
        if self._claim.why_lost is not None:
            self._lost.set()

    async def leave(self) -> bool:
        """The block has ended: give it back. True if it was held until now. Goes on when whoever waits for it
        is cancelled, so nothing may be awaited before that."""
        is_lost = self.claim.is_lost
        if is_lost:
            self._lost.set()
        self._claim.end(self._claim.why_lost)
        if not self._is_inherited:
            await asyncio.shield(self._start_release())
        return not is_lost

    def _start_release(self) -> asyncio.Task[None]:
        """Begin to, once."""
        if self._releasing is None:
            if self._renewals is not None:
                self._renewals.cancel()
            driver = self._driver
            plan = self._claim.release(driver.core, self._release, driver.timeout_s, event())
            self._releasing = driver.in_background(plan)
        return self._releasing

    def client_closes(self) -> None:
        """Nothing can renew it any more."""
        if not self.claim.is_over:
            self._claim.end(LockLost("its client was closed"))
            self._lost.set()
            self._start_release()

    def _on_fork(self) -> None:
        """The parent has it, and gives it back. Its loop does not run here."""
        self._is_inherited = True
        self._claim.inherit()
        self._lost = asyncio.Event()
        self._lost.set()


class Lease:
    """A lease: keys that are put with `lease=lease.id` go when it ends. Made by `kv.grant(ttl)`.

        async with await kv.grant(10) as lease:      # renewed while the block runs, revoked at its end
            await kv.put("workers/7", "here", lease=lease.id)

    Outside of a block nothing renews it but `keep_alive`. Leaving a block whose lease was lost raises
    LeaseNotFound.
    """

    def __init__(self, driver: Driver, granted: Granted, claim: Claim) -> None:
        self.id = granted.id
        self.ttl = granted.ttl_s
        """Seconds that a renewal lasts."""
        self._driver = driver
        self._renewer = Renewer(driver, claim, claim_plans.revoke(self.id))

    @property
    def lost(self) -> asyncio.Event:
        """Set, while the block runs, when the lease has ended or cannot be known to last."""
        return self._renewer.lost

    @property
    def remaining(self) -> float:
        """Seconds for which it surely lasts, by this machine's clock."""
        return self._renewer.claim.remaining_s

    async def keep_alive(self, *, timeout: Duration | None = None) -> float:  # noqa: ASYNC109 - as all calls
        """Renew, and return for how long it surely lasts. Raises LeaseNotFound."""
        if self._renewer.claim.why_lost is not None:
            raise claim_plans.lost(self._renewer.claim, self.id, "lease")
        limit_s = self._driver.limit(timeout)
        return await self._driver.drive(self._renewer.claim.renew(self._driver.core, limit_s, event()))

    async def revoke(self, *, timeout: Duration | None = None) -> bool:  # noqa: ASYNC109 - as all calls
        """End it and delete its keys. False if it had ended before."""
        self._renewer.claim.end()
        was_there = await self._driver.call(claim_plans.revoke(self.id), timeout)
        self._renewer.claim.gone()
        return was_there

    async def __aenter__(self) -> Lease:
        self._renewer.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not await self._renewer.leave() and error is None:
            raise claim_plans.lost(self._renewer.claim, self.id, "lease")


class Held:
    """A lock or an office that is held: what `async with kv.lock(...)` and `kv.elect(...)` give."""

    def __init__(
        self, driver: Driver, queue: ClaimQueue, claimed: Claimed, claim: Claim, name: str | bytes
    ) -> None:
        self.fence = claimed.fence
        """Greater than that of every earlier holder. What the lock protects should refuse lower ones."""
        self.token = claimed.token
        self._queue, self._name = queue, name
        self._renewer = Renewer(driver, claim, queue.release(self.token))

    @property
    def lost(self) -> asyncio.Event:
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

    async def __aenter__(self) -> Held:
        self._renewer.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not await self._renewer.leave() and error is None:
            raise claim_plans.lost(self._renewer.claim, self._name, self._queue.what)


async def acquire(driver: Driver, queue: ClaimQueue, options: ClaimOptions, name: str | bytes) -> Held:
    acquisition = Acquisition(driver.core, queue, options, claim_s)
    try:
        claimed, claim = await driver.drive(acquisition.acquire(event()))
    except BaseException:
        if acquisition.is_open:
            driver.in_background(acquisition.give_up(event()))
        raise
    acquisition.hand_over()
    return Held(driver, queue, claimed, claim, name)


async def grant(driver: Driver, ttl: Duration, lease: str | None, timeout: Duration | None) -> Lease:  # noqa: ASYNC109 - as all calls
    sent_at = claim_s()
    granted = await driver.call(claim_plans.grant(ttl, lease), timeout)
    return Lease(driver, granted, claim_plans.lease_claim(granted, sent_at, claim_s))
