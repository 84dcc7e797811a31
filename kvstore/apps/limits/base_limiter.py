"""What `AsyncLimiter` and `BlockingLimiter` share: following the policies, and asking the cluster."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final

from kvstore.apps.breaker import ELECTION_S, SILENCE_S
from kvstore.apps.limits.asking import ask
from kvstore.apps.limits.shared_limits import (
    Prefetch,
    RequestKind,
    SharedLimits,
    WithoutPolicies,
    copy_of_policies,
)
from kvstore.base import forks
from kvstore.client.clock import claim_s
from kvstore.client.following import WatchCallbacks
from kvstore.errors import KvError, is_unwritable

if TYPE_CHECKING:
    import asyncio

    from kvstore.apps.document_file import FilePath
    from kvstore.apps.verdict import Verdict
    from kvstore.base.interruptions import Latch
    from kvstore.client import Change
    from kvstore.client.arguments import Duration
    from kvstore.client.base.driver import BaseDriver
    from kvstore.client.batch import OnOutcome
    from kvstore.client.steps import Runner, Steps
    from kvstore.client.transport.exchange import Event
    from kvstore.client.transport.plan import ApiCall, Plan
    from kvstore.rules.limits.matching import Rule

REFUND_LOOK_S: Final = 0.1
"""How often a limiter that holds allowances looks whether they have expired, or the client is closing."""


class BaseLimiter:
    _lock: AbstractContextManager[Any] = nullcontext()
    """Guards `_limits` if threads share the limiter. It is never held during I/O."""
    _has_policies: Latch | asyncio.Event
    _check_errors: tuple[type[Exception], ...] = (KvError,)
    """What `_combine` raises if a check fails. Any other error is a fault in the calling program, and is not
    treated as an outage."""

    def __init__(
        self, driver: BaseDriver, file: FilePath | None, without_policies: WithoutPolicies | None
    ) -> None:
        self._driver = driver
        self._policies, self._without_policies = copy_of_policies(file), without_policies
        self._callbacks = WatchCallbacks(self._on_change, self._forked, self._on_error)
        self._forked()

    def _forked(self) -> None:
        """Create this process's state, at the start and after a fork. A child must not spend its parent's
        allowances (quota that was charged at the cluster in advance)."""
        self._limits = SharedLimits(claim_s, self._policies, self._without_policies)
        self._wait_until = 0.0
        """The time until which checks wait for the policies to arrive. 0 until a check has waited."""
        self._is_closed = self._is_refunding = False

    def _on_change(self, change: Change) -> None:
        with self._lock:
            self._limits.learn(change)
        self._has_policies.set()

    def _on_error(self, error: KvError) -> None:
        with self._lock:
            self._limits.stop_following()
        self._has_policies.set()  # checks must not wait for a watch that has failed

    def _rules(self) -> list[Rule]:
        """Return the policies that this process knows."""
        return list(self._policies.documents.values())

    def _ask(self, kind: RequestKind, cost: int, timeout: Duration | None, now: float) -> Steps[Verdict]:
        limit_s = self._driver.limit(timeout)
        with self._lock:
            if not self._limits.breaker.may_ask(now):
                return self._limits.decide_in_outage(kind, cost)
            prefetch_calls = self._limits.prefetch_calls(kind)
        for held, call in prefetch_calls:
            yield from self._prefetch(held, call)
        if prefetch_calls:
            with self._lock:
                verdict = self._limits.decide_locally(kind, cost)
            if verdict is not None:
                return verdict
        try:
            answer = yield self._combine(kind.encoded(cost), limit_s)
        except self._check_errors as error:
            if is_unwritable(error):  # Such a refusal can overtake the policies, which still arrive.
                yield self._wait_for_policies()
            with self._lock:
                return self._limits.settle_failure(self._limits.kind_of(*kind.request), cost, error)
        with self._lock:
            return self._limits.settle(kind, cost, answer)

    def _wait_for_policies(self) -> Any:
        """Wait for the policies, until at most `SILENCE_S` after the first wait."""
        raise NotImplementedError

    def _combine(self, check: bytes, limit_s: float) -> Any:
        """Send a check with `_send`, in one request with those of other callers, and return its answer."""
        raise NotImplementedError

    def _send(self, checks: list[bytes], on_outcome: OnOutcome, limit_s: float, start: Event) -> Plan[None]:
        return ask(self._driver.core, self._limits.breaker, checks, on_outcome, limit_s, start)

    def _prefetch(self, held: Prefetch, call: ApiCall[Mapping[str, Any]]) -> Steps[None]:
        answer: Mapping[str, Any] = {}
        asked_ms = self._limits.clock_ms()
        try:
            self._expect_refund(held)
            with suppress(KvError):
                answer = yield self._driver.call_within(call, SILENCE_S)
        finally:
            with self._lock:
                self._limits.granted(held, answer, asked_ms)

    def _expect_refund(self, held: Prefetch) -> None:
        was_refunding = True
        try:
            with self._lock:
                self._limits.unsettled.add(held)
                was_refunding, self._is_refunding = self._is_refunding, True
            if not was_refunding:
                self._start_refunds()
        except BaseException:
            self._is_refunding &= was_refunding
            raise

    def _start_refunds(self) -> None:
        """Run `_refund` in the background, where closing the client waits for it."""
        raise NotImplementedError

    def _refund(self, runner: Runner, process: int) -> Steps[None]:
        """Give back what is left of each allowance, until none is held. A greenlet or task survives a fork,
        and must then stop, because the parent still spends or refunds the same allowances."""
        calls: list[ApiCall[Any]] = []
        while process == forks.process():
            if calls:
                with suppress(KvError):  # a lost refund only means that fewer requests are admitted
                    yield self._driver.call_within(calls.pop(), ELECTION_S)
                continue
            with self._lock:
                calls = self._limits.refund_calls(is_closing=self._is_closed or self._driver.is_closing)
                if not calls and not self._limits.unsettled:
                    self._is_refunding = False
                    return
            if not calls:
                yield runner.sleep(REFUND_LOOK_S)
