"""Leases, locks and elections of the asyncio client, which a task renews while their block runs.

A claim is a lease, lock or leadership that the client holds, and that expires unless it is renewed.
"""

import asyncio
from collections.abc import Coroutine, Generator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from kvstore.client import coordination as claim_plans
from kvstore.client.aio.awaited import awaited
from kvstore.client.aio.driver import Driver, event
from kvstore.client.base.coordination import BaseHeld, BaseLease, BaseRenewer, LeaseCommands, owed_revoke
from kvstore.client.clock import claim_s
from kvstore.client.coordination import Acquisition, ClaimOptions, ClaimQueue
from kvstore.errors import KvError, LockLost

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class Renewer(BaseRenewer[asyncio.Event]):
    """Renews a claim in a task."""

    _driver: Driver
    _flag_type = asyncio.Event
    _renewals: asyncio.Task[None] | None = None
    _releasing: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._notice_fork()
        if self._is_inherited:
            return
        self._driver.open_claims.add(self)
        # Not in a TaskGroup, which would wrap the block's exception in an ExceptionGroup.
        self._renewals = asyncio.get_running_loop().create_task(self._renew(), name="kvstore-renewals")

    async def _renew(self) -> None:
        try:
            await self._driver.drive(self._claim.keep(self._driver.core))
        except KvError as error:
            self._claim.end(error)
        if self._claim.why_lost is not None:
            self._report_loss()

    def stop(self) -> None:
        """Release the claim in the background. A finalizer may call this from any thread, even after the loop
        has closed."""
        if not self._is_inherited and self._driver.loop is not None:
            with suppress(RuntimeError):
                self._driver.loop.call_soon_threadsafe(self._start_release)

    async def leave(self) -> bool:
        """Release the claim at the end of the block, and return whether it was held until now. The release
        must survive a cancellation of the caller, so nothing may be awaited before it starts."""
        was_held = self._end_claim()
        if not self._is_inherited:
            await asyncio.shield(self._start_release())
        return was_held and self._was_held_to_release()

    def _start_release(self) -> asyncio.Task[None]:
        """Start the release, unless it has already started, and return its task."""
        if self._releasing is None:
            if self._renewals is not None:
                self._renewals.cancel()
            self._releasing = self._driver.in_task(self._release_or_give_up())
        return self._releasing

    async def _release_or_give_up(self) -> None:
        try:
            await self._driver.drive(self._release_now())
        except KvError:
            self._give_up()

    def client_closes(self) -> None:
        """Mark the claim as lost and release it, because a closed client cannot renew it."""
        if not self.claim.is_over:
            self._claim.end(LockLost("its client was closed"))
            self._report_loss()
        if self._claim.is_lost:
            self._start_release()


class Lease(BaseLease[asyncio.Event]):
    """A lease, created by `kv.grant(ttl)`. Keys that are put with `lease=lease.id` are deleted when it ends.

        async with kv.grant(10) as lease:
            await kv.put("workers/7", "here", lease=lease.id)

    A block of `async with` renews it, and revokes it at the end. If it was lost, the end of the block raises
    LeaseNotFound. Outside of a block, only `keep_alive` renews it."""

    _renewer: Renewer
    _renewer_type = Renewer

    keep_alive = awaited(LeaseCommands.keep_alive)
    revoke = awaited(LeaseCommands.revoke)

    async def __aenter__(self) -> Lease:
        self._renewer.start()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if not await self._renewer.leave() and error is None:
            raise self._renewer.lost_error()


class Granting(Coroutine[Any, Any, Lease]):
    """The result of `AsyncClient.grant`: a coroutine that can be awaited, or used directly in
    `async with`."""

    def __init__(self, granting: Coroutine[Any, Any, Lease]) -> None:
        self._granting = granting

    def __getattr__(self, name: str) -> Any:
        """Forward attributes like `cr_frame`, which some libraries read from the coroutine of a task."""
        return getattr(self._granting, name)

    def __await__(self) -> Generator[Any, None, Lease]:
        return self._granting.__await__()

    def send(self, value: Any, /) -> Any:
        return self._granting.send(value)

    def throw(self, *error: Any) -> Any:
        return self._granting.throw(*error)

    def close(self) -> None:
        self._granting.close()

    async def __aenter__(self) -> Lease:
        self._lease = await self._granting
        return await self._lease.__aenter__()

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await self._lease.__aexit__(kind, error, trace)


class Held(BaseHeld[asyncio.Event]):
    """A lock or a permit that is held, or the leadership of an election: what an `AsyncLock` gives to its
    `async with` block, and returns from `acquire`."""

    _renewer: Renewer
    _renewer_type = Renewer

    async def release(self) -> None:
        """Like `Held.release` of the blocking client."""
        self._check_unreleased()
        await self.__aexit__(None, None, None)

    async def __aenter__(self) -> Held:
        self._check_unreleased()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._is_released = True
        if not await self._renewer.leave() and error is None:
            raise self._renewer.lost_error()


async def acquire(driver: Driver, queue: ClaimQueue, options: ClaimOptions, name: str | bytes) -> Held:
    acquisition = Acquisition(driver.core, queue, options, claim_s)
    claimed, claim = await driver.claim(
        acquisition.acquire(event()),
        lambda: acquisition.give_up(event(), lambda: driver.is_closing) if acquisition.is_open else None,
    )
    acquisition.hand_over()
    held = Held(driver, queue, claimed, claim, name)
    held._renewer.start()
    return held


async def grant(driver: Driver, ttl: Duration, lease: str | None, timeout: Duration | None) -> Lease:  # noqa: ASYNC109 - like every call of a client
    if revoke := owed_revoke(driver, lease):
        await driver.call(revoke, timeout)
    sent_at = claim_s()
    granted = await driver.call(claim_plans.grant(ttl, lease), timeout)
    return Lease(driver, granted, claim_plans.lease_claim(granted, sent_at, claim_s))
