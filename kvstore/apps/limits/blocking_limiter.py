"""The limiter for the cluster's policies, for threads."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import threading
from functools import partial
from typing import TYPE_CHECKING, Any

from kvstore.apps.breaker import SILENCE_S
from kvstore.apps.document_file import FilePath
from kvstore.apps.limits.base_limiter import BaseLimiter
from kvstore.apps.limits.shared_limits import WithoutPolicies, check_cost
from kvstore.apps.limits.waiting import Queues
from kvstore.apps.verdict import Verdict
from kvstore.base.forks import now_s, process
from kvstore.base.interruptions import Latch, SafeLock
from kvstore.client import Client
from kvstore.client.blocking.coalesce import Coalescer
from kvstore.client.following import BackgroundWatch
from kvstore.client.steps import BLOCKING, run
from kvstore.reserved import LIMITS

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class BlockingLimiter(BaseLimiter):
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
        super().__init__(kv._driver, file, without_policies)
        self._coalescer = Coalescer(kv._driver)
        self._in_thread = kv._driver.in_thread
        self._queues = Queues()
        self._following = BackgroundWatch(kv, self._callbacks, prefix=LIMITS, snapshot=True)

    def _forked(self) -> None:
        super()._forked()
        self._lock = SafeLock(threading.Lock())
        self._has_policies: Latch = Latch()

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
        if not self._has_policies.is_set() and not self._limits.breaker.is_starting:
            self._wait_for_policies()
        check_cost(cost)
        kind = None
        try:
            with self._lock:
                kind = self._limits.kind_of((user, key, ip, endpoint, tier))
                verdict = self._limits.decide_locally(kind, cost)
                prefetch_calls = (
                    self._limits.prefetch_calls(kind) if verdict is not None and self._limits.is_low else ()
                )
            for held, call in prefetch_calls:  # outside of the lock, so that other threads continue
                run(self._prefetch(held, call))
            return run(self._ask(kind, cost, timeout, now_s())) if verdict is None else verdict
        except BaseException:
            for held in kind.prefetches if kind else ():
                held.is_asking = False  # Otherwise an interrupted prefetch would be this subject's last.
            raise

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

    def _combine(self, check: bytes, limit_s: float) -> Any:
        return self._coalescer.combine(self._send, check, limit_s)

    def _start_refunds(self) -> None:
        try:
            self._in_thread(partial(run, self._refund(BLOCKING, process())), Latch())
        except RuntimeError:  # no thread can be started; the next prefetch tries again
            self._is_refunding = False

    def _wait_for_policies(self) -> None:
        self._wait_until = self._wait_until or now_s() + SILENCE_S
        self._has_policies.wait(max(0.0, self._wait_until - now_s()))
