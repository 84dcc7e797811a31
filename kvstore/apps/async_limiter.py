"""The limiter for the cluster's policies, on asyncio."""

# ruff: noqa: ASYNC109 - a check that times out still returns a verdict.

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from kvstore.apps.contact import ELECTION_S, SILENCE_S, ask
from kvstore.apps.document_file import FilePath
from kvstore.apps.shared_limits import (
    Own,
    Prefetch,
    RequestKind,
    SharedLimits,
    WithoutPolicies,
    check_cost,
    copy_of_policies,
)
from kvstore.apps.verdict import Verdict
from kvstore.apps.waiting import AsyncQueues
from kvstore.client import codec
from kvstore.client.aio.client import AsyncClient
from kvstore.client.aio.coalesce import Coalescer
from kvstore.client.batch import OnOutcome
from kvstore.client.clock import claim_s
from kvstore.client.exchange import Event
from kvstore.client.following import AsyncBackgroundWatch, WatchCallbacks
from kvstore.client.plan import ApiCall, Plan
from kvstore.errors import KvError
from kvstore.reserved import LIMITS
from kvstore.rules.limits.matching import Rule

if TYPE_CHECKING:
    from kvstore.client import Change
    from kvstore.client.arguments import Duration


class AsyncLimiter:
    """Checks requests against the cluster's policies (`kvctl limit apply`), which all processes share.

        limiter = AsyncLimiter(kv)
        verdict = await limiter.check(user="ann", endpoint="POST /api/x")
        if not verdict.allowed: ...                             # .retry_after .headers

    It belongs to the event loop of its client, and stops when the client or the limiter is closed.

    Args:
        file: where the policies are saved, for a process that starts during an outage.
        without_policies: what a check does in an outage if no policies were ever seen: "open" admits the
            request, and "closed" rejects it. By default it raises Unavailable."""

    def __init__(
        self,
        kv: AsyncClient,
        *,
        file: FilePath | None = None,
        without_policies: WithoutPolicies | None = None,
    ) -> None:
        if not isinstance(kv, AsyncClient):
            raise TypeError(f"expected an AsyncClient, not {type(kv).__name__}")
        self._driver = kv._driver
        self._coalescer = Coalescer(self._driver)
        self._policies, self._without_policies = copy_of_policies(file), without_policies
        self._forked()
        copy = WatchCallbacks(self._on_change, self._forked, self._on_error)
        self._following = AsyncBackgroundWatch(kv, copy, prefix=LIMITS, snapshot=True)

    def _forked(self) -> None:
        """Create this process's state, at the start and after a fork. A child must not spend its parent's
        allowances (quota that was charged at the cluster in advance)."""
        self._limits = SharedLimits(claim_s, self._policies, self._without_policies)
        self._has_policies = asyncio.Event()
        self._queues = AsyncQueues()
        self._tasks = set[asyncio.Task[None]]()
        """The tasks that fetch allowances in the background."""
        self._wait_until = 0.0
        """The time until which checks wait for the policies to arrive. 0 until a check has waited."""

    async def __aenter__(self) -> AsyncLimiter:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    @property
    def is_in_contact(self) -> bool:
        """False if the cluster gave no verdict on the last check that was sent to it."""
        return self._limits.contact.is_healthy

    @property
    def has_policies(self) -> bool:
        """Whether policies are known, from the cluster or from the file."""
        return self._policies.was_read

    def start(self) -> None:
        """Start watching the policies now. Otherwise the first check starts the watch."""
        self._following.start()

    async def close(self) -> None:
        """Stop the background tasks. The client stays open."""
        self._following.close()
        self._limits.stop_following()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._following.wait_closed()

    async def check(
        self,
        *,
        user: str | None = None,
        key: str | None = None,
        ip: str | None = None,
        endpoint: str | None = None,
        tier: str | None = None,
        cost: int = 1,
        own: Own = (),
        timeout: Duration | None = None,
    ) -> Verdict:
        """Charge the request to all policies that match it, or to none if one of them rejects it.

        Args:
            key: an API key. Only its hash leaves this process.
            own: additional limits that are charged with the policies. In an outage they are enforced locally.
            endpoint: method and path, like "POST /api/x".
            timeout: how many seconds to wait for the cluster; by default the client's timeout. After that, or
                after 0.5 s without any response, each policy's `on_outage` decides.

        Raises:
            InvalidArgument: an argument is invalid, or the cost is more than a policy can ever admit.
            Unavailable: no node has answered since this limiter was created, and it has no fallback.
            RuntimeError: the running event loop is not the client's."""
        self._following.start()
        if not self._has_policies.is_set() and not self._limits.contact.is_starting:
            await self._wait_for_policies()
        kind = self._limits.kind_of((user, key, ip, endpoint, tier), own)
        if cost != 1 or type(cost) is not int:
            check_cost(cost)
        verdict = self._limits.decide_locally(kind, cost)
        if verdict is None:
            return await self._ask(kind, cost, self._driver.limit(timeout))
        if self._limits.is_low:
            self._prefetch_soon(kind)
            if any(each.is_asking for each in kind.prefetches):
                # Yield, or a program that awaits nothing else would never receive the new allowance.
                await asyncio.sleep(0)
        return verdict

    async def acquire(
        self,
        *,
        user: str | None = None,
        key: str | None = None,
        ip: str | None = None,
        endpoint: str | None = None,
        tier: str | None = None,
        cost: int = 1,
        timeout: Duration | None = None,
    ) -> Verdict:
        """Like `check`, but wait until the request is admitted, and then for a leaky bucket's delay.

        Raises RateLimited as soon as it is clear that the request will not be admitted within `timeout`
        seconds (None: no bound), or if a rate of 0 blocks it."""
        self._following.start()
        check = partial(self.check, user=user, key=key, ip=ip, endpoint=endpoint, tier=tier, cost=cost)
        return await self._queues.acquire((user, key, ip, endpoint, tier), check, timeout)

    def check_here(
        self,
        *,
        user: str | None = None,
        key: str | None = None,
        ip: str | None = None,
        endpoint: str | None = None,
        tier: str | None = None,
        own: Own = (),
    ) -> Verdict | None:
        """Return the verdict of `check` if it needs no I/O. Otherwise charge nothing and return None."""
        self._following.check()
        if not self._has_policies.is_set():
            return None
        kind = self._limits.kind_of((user, key, ip, endpoint, tier), own)
        verdict = self._limits.decide_locally(kind, 1)
        if self._limits.is_low:
            self._prefetch_soon(kind)
        return verdict

    def _rules(self) -> list[Rule]:
        """Return the policies that this process knows."""
        return list(self._policies.documents.values())

    async def _ask(self, kind: RequestKind, cost: int, limit_s: float) -> Verdict:
        if not self._limits.contact.may_ask(asyncio.get_running_loop().time()):
            return self._limits.decide_in_outage(kind, cost)
        prefetch_calls = self._limits.prefetch_calls(kind)
        for held, call in prefetch_calls:
            await self._prefetch(held, call)
        if prefetch_calls and (verdict := self._limits.decide_locally(kind, cost)):
            return verdict
        check = codec.pack({**kind.fields, "cost": cost})
        try:
            # Checks with different timeouts may be sent in one request, so each enforces its own timeout.
            async with asyncio.timeout(limit_s):
                answer = await self._coalescer.combine(self._send, check, ELECTION_S)
        except (KvError, TimeoutError) as error:
            if self._limits.contact.is_refusal(error):
                raise
            return self._limits.decide_in_outage(kind, cost)
        return self._limits.settle(kind, cost, answer)

    def _send(self, checks: list[bytes], on_outcome: OnOutcome, limit_s: float, start: Event) -> Plan[None]:
        return ask(self._driver.core, self._limits.contact, checks, on_outcome, limit_s, start)

    async def _wait_for_policies(self) -> None:
        """Wait for the policies, until at most `SILENCE_S` after the first check."""
        loop = asyncio.get_running_loop()
        self._wait_until = self._wait_until or loop.time() + SILENCE_S
        if loop.time() < self._wait_until:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._wait_until):
                    await self._has_policies.wait()

    def _on_change(self, change: Change) -> None:
        self._limits.learn(change)
        self._has_policies.set()

    def _on_error(self, error: KvError) -> None:
        self._limits.stop_following()
        self._has_policies.set()  # checks must not wait for a watch that has failed

    def _prefetch_soon(self, kind: RequestKind) -> None:
        for held, call in self._limits.prefetch_calls(kind):
            task = asyncio.get_running_loop().create_task(
                self._prefetch(held, call), name="kvstore-allowance"
            )
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _prefetch(self, held: Prefetch, call: ApiCall[Mapping[str, Any]]) -> None:
        answer: Mapping[str, Any] = {}
        asked_ms = self._limits.clock_ms()
        try:
            with suppress(KvError):
                answer = await self._driver.call_within(call, SILENCE_S)
        finally:
            self._limits.granted(held, answer, asked_ms)
