"""A rate limiter in this process."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import logging
import threading
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, Self, overload

from kvstore.apps import verdict
from kvstore.apps.limits.overflows import Overflows
from kvstore.apps.limits.waiting import Queues
from kvstore.base import forks
from kvstore.base.interruptions import SafeLock
from kvstore.errors import CostTooHigh, InvalidArgument
from kvstore.rules.limits.algorithms import Verdict
from kvstore.rules.limits.counters import Counters
from kvstore.rules.limits.headers import PolicyVerdict
from kvstore.rules.limits.policy import OnFull, parse_limit

if TYPE_CHECKING:
    from kvstore.apps.document_file import FilePath
    from kvstore.apps.limits.blocking_limiter import BlockingLimiter
    from kvstore.apps.limits.shared_limits import WithoutPolicies
    from kvstore.client import Client
    from kvstore.client.arguments import Duration

POLICY: Final = "local"
"""The name of a local limit in headers and errors."""
BYTES_MAX: Final = 64 << 20
BYTES_MAX_LEAST: Final = 1 << 20
HELD_S_MAX: Final = 1.0
"""If the counters' lock stays held this long after a fork, it is assumed that a thread of the parent held
it."""

log = logging.getLogger("kvstore.apps.limiter")


class _Guard(forks.PerProcess):
    """Holds the counters' lock, and frees it after a fork. It looks for a fork only when the lock is
    contended, because reading the pid takes a third of the time of a check."""

    def __init__(self) -> None:
        super().__init__()
        self.lock = SafeLock(threading.Lock())

    def _on_fork(self) -> None:
        """Free the lock if a thread of the parent held it."""
        self.lock.acquire(timeout=HELD_S_MAX)
        self.lock.release()

    def pause(self, seconds: float) -> None:
        self._notice_fork()
        time.sleep(seconds)


class _LimiterState:
    """Holds the `__init__` of `Limiter`, because mypy ignores a `__new__` that has an `__init__` in the same
    class."""

    def __init__(
        self, limit: str | Mapping[str, Any], *, bytes_max: int = BYTES_MAX, on_full: OnFull = "open"
    ) -> None:
        if bytes_max < BYTES_MAX_LEAST:
            raise InvalidArgument(f"bytes_max must be at least {BYTES_MAX_LEAST}, got {bytes_max}")
        if on_full not in ("open", "closed"):
            raise InvalidArgument(f'on_full must be "open" or "closed", got {on_full!r:.80}')
        self._limit = parse_limit({"rate": limit} if isinstance(limit, str) else limit)
        self._guard = _Guard()
        result = "refused" if on_full == "closed" else "admitted without being counted"
        self._overflows = Overflows(f"the limiter {limit!r} has filled bytes_max: new names are {result}")
        self._counters = Counters(
            bytes_max,
            time.monotonic_ns,
            self._guard.lock,
            self._guard.pause,
            is_strict=on_full == "closed",
            on_overflow=self._overflows.note,
        )
        self._queues = Queues()


class Limiter(_LimiterState):
    """A thread-safe rate limiter in this process, with a separate counter for each name.

        limiter = Limiter("100/minute")
        if not limiter.allow("ann"): ...

        Limiter({"rate": 100, "period": "minute", "algorithm": "token-bucket", "burst": 20})

    The algorithms are sliding-log, sliding-counter, fixed-window, token-bucket and leaky-bucket. When the
    counters reach `bytes_max`, the least charged are evicted, but never one above half of its limit. If that
    makes no room, a new name is admitted without being counted, and a warning is logged. With
    `on_full="closed"`, no count is evicted, and the new name is refused.

    With a client, `Limiter(kv)` instead returns a `BlockingLimiter`, which enforces the cluster's policies.
    """

    @overload
    def __new__(
        cls, limit: str | Mapping[str, Any], *, bytes_max: int = BYTES_MAX, on_full: OnFull = "open"
    ) -> Self: ...

    @overload
    def __new__(  # type: ignore[misc] # deliberately not a Limiter
        cls, limit: Client, *, file: FilePath | None = None, without_policies: WithoutPolicies | None = None
    ) -> BlockingLimiter: ...

    def __new__(cls, limit: Any, *, bytes_max: int = BYTES_MAX, **options: Any) -> Any:
        if isinstance(limit, str | Mapping):
            return super().__new__(cls)
        from kvstore.apps.limits.blocking_limiter import (
            BlockingLimiter,  # late, because it imports the client
        )

        if "on_full" in options:
            raise TypeError("Limiter(kv) takes no on_full: it is a field of each policy")
        if bytes_max != BYTES_MAX:
            log.warning("bytes_max has no effect on Limiter(kv): the nodes' limits.policy_bytes_max applies")
        return BlockingLimiter(limit, **options)

    @property
    def overflows(self) -> int:
        """How many requests have found no room for their counter. Export it as a metric."""
        return self._overflows.count

    def allow(self, name: str = "", cost: int = 1) -> bool:
        """Return whether a request of `name` is within the limit, and if so count it."""
        if cost != 1 or type(name) is not str:
            self._check(name, cost)
        return self._counters.charge(name, self._limit, cost).allowed

    def judge(self, name: str = "", cost: int = 1) -> Verdict:
        """Like `allow`, but returns the algorithm's own verdict, which has `allowed`, `remaining`,
        `retry_after_ms`, `reset_ms`, and a leaky bucket's `delay_ms`."""
        if cost != 1 or type(name) is not str:
            self._check(name, cost)
        return self._counters.charge(name, self._limit, cost)

    def check(self, name: str = "", cost: int = 1) -> verdict.Verdict:
        """Like `judge`, but returns the verdict as the cluster's limiters do, with the headers for HTTP."""
        found = self.judge(name, cost)
        judged = (PolicyVerdict(POLICY, self._limit, found),)
        return verdict.Verdict(
            found.allowed, found.retry_after_ms / 1000, found.delay_ms / 1000, False, judged
        )

    def acquire(self, name: str = "", cost: int = 1, *, timeout: Duration | None = None) -> verdict.Verdict:
        """Wait until the request is admitted, and then for a leaky bucket's delay. Raises RateLimited as soon
        as it is clear that it will not be admitted within `timeout` seconds (None: no bound)."""
        return self._queues.acquire(name, lambda: self.check(name, cost), timeout)

    def reset(self, name: str = "") -> None:
        """Reset the counter of `name`."""
        if self._guard.lock.locked():
            self._guard.pause(0)
        self._counters.reset(name)

    def _check(self, name: Any, cost: Any) -> None:
        if not isinstance(name, str):
            raise TypeError(f"name must be text, not {type(name).__name__}")
        if not isinstance(cost, int) or not 1 <= cost <= self._limit.capacity:
            kind = CostTooHigh if isinstance(cost, int) and cost > 1 else InvalidArgument
            raise kind(f"cost must be a whole number from 1 to {self._limit.capacity}, got {cost!r}")
