"""The limiter for the cluster's policies, for threads."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from kvstore.apps.contact import SILENCE_S, ask
from kvstore.apps.document_file import FilePath
from kvstore.apps.shared_limits import (
    Prefetch,
    RequestKind,
    SharedLimits,
    WithoutPolicies,
    check_cost,
    copy_of_policies,
)
from kvstore.apps.verdict import Verdict
from kvstore.apps.waiting import Queues
from kvstore.base.forks import now_s
from kvstore.client import Client, codec
from kvstore.client.batch import OnOutcome
from kvstore.client.blocking.coalesce import Coalescer
from kvstore.client.clock import claim_s
from kvstore.client.exchange import Event
from kvstore.client.following import BackgroundWatch, WatchCallbacks
from kvstore.client.plan import ApiCall, Plan
from kvstore.errors import KvError
from kvstore.reserved import LIMITS
from kvstore.rules.limits.matching import Rule

if TYPE_CHECKING:
    from kvstore.client import Change
    from kvstore.client.arguments import Duration


class BlockingLimiter:
    """Checks requests against the cluster's policies (`kvctl limit apply`), which all processes share.
    `Limiter(kv)` returns an instance. It is thread-safe, and takes the arguments of `AsyncLimiter`.

        limiter = Limiter(kv)
        verdict = limiter.check(user="ann", endpoint="POST /api/x")
        if not verdict.allowed: ...                             # .retry_after .headers"""

    def __init__(
        self, kv: Client, *, file: FilePath | None = None, without_policies: WithoutPolicies | None = None
    ) -> None:
        if not isinstance(kv, Client):
            raise TypeError(f'expected a limit like "100/minute" or a Client, not {type(kv).__name__}')
        self._driver = kv._driver
        self._coalescer = Coalescer(self._driver)
        self._policies, self._without_policies = copy_of_policies(file), without_policies
        self._queues = Queues()
        self._forked()
        copy = WatchCallbacks(self._on_change, self._forked, self._on_error)
        self._following = BackgroundWatch(kv, copy, prefix=LIMITS, snapshot=True)

    def _forked(self) -> None:
        """Create this process's state, at the start and after a fork. A child must not spend its parent's
        allowances (quota that was charged at the cluster in advance)."""
        self._limits = SharedLimits(claim_s, self._policies, self._without_policies)
        self._lock = threading.Lock()
        """Guards `_limits`. It is never held during I/O."""
        self._has_policies = threading.Event()
        self._wait_until = 0.0

    def check(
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
        """Charge the request to all policies that match it, or to none if one of them rejects it. Arguments
        and errors are those of `AsyncLimiter.check`, except that there is no `own`."""
        self._following.start()
        if not self._has_policies.is_set() and not self._limits.contact.is_starting:
            self._wait_for_policies()
        check_cost(cost)
        with self._lock:
            kind = self._limits.kind_of((user, key, ip, endpoint, tier))
            verdict = self._limits.decide_locally(kind, cost)
            prefetch_calls = (
                self._limits.prefetch_calls(kind) if verdict is not None and self._limits.is_low else ()
            )
        for held, call in prefetch_calls:  # outside of the lock, so that other threads continue
            self._prefetch(held, call)
        return verdict or self._ask(kind, cost, self._driver.limit(timeout))

    def acquire(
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
        """Like `check`, but wait until the request is admitted. See `AsyncLimiter.acquire`."""
        check = partial(self.check, user=user, key=key, ip=ip, endpoint=endpoint, tier=tier, cost=cost)
        return self._queues.acquire((user, key, ip, endpoint, tier), check, timeout)

    def _rules(self) -> list[Rule]:
        """Return the policies that this process knows."""
        return list(self._policies.documents.values())

    def _ask(self, kind: RequestKind, cost: int, limit_s: float) -> Verdict:
        with self._lock:
            if not self._limits.contact.may_ask(now_s()):
                return self._limits.decide_in_outage(kind, cost)
            prefetch_calls = self._limits.prefetch_calls(kind)
        for held, call in prefetch_calls:
            self._prefetch(held, call)
        if prefetch_calls:
            with self._lock:
                verdict = self._limits.decide_locally(kind, cost)
            if verdict is not None:
                return verdict
        try:
            answer = self._coalescer.combine(self._send, codec.pack({**kind.fields, "cost": cost}), limit_s)
        except KvError as error:
            if self._limits.contact.is_refusal(error):
                raise
            with self._lock:
                return self._limits.decide_in_outage(kind, cost)
        with self._lock:
            return self._limits.settle(kind, cost, answer)

    def _send(self, checks: list[bytes], on_outcome: OnOutcome, limit_s: float, start: Event) -> Plan[None]:
        return ask(self._driver.core, self._limits.contact, checks, on_outcome, limit_s, start)

    def _wait_for_policies(self) -> None:
        """Wait for the policies, until at most `SILENCE_S` after the first check."""
        self._wait_until = self._wait_until or now_s() + SILENCE_S
        self._has_policies.wait(max(0.0, self._wait_until - now_s()))

    def _prefetch(self, held: Prefetch, call: ApiCall[Mapping[str, Any]]) -> None:
        answer: Mapping[str, Any] = {}
        asked_ms = self._limits.clock_ms()
        try:
            with suppress(KvError):
                answer = self._driver.call_within(call, SILENCE_S)
        finally:
            with self._lock:
                self._limits.granted(held, answer, asked_ms)

    # Callbacks of the watch of the policies.

    def _on_change(self, change: Change) -> None:
        with self._lock:
            self._limits.learn(change)
        self._has_policies.set()

    def _on_error(self, error: KvError) -> None:
        with self._lock:
            self._limits.stop_following()
        self._has_policies.set()  # checks must not wait for a watch that has failed
