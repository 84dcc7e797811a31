"""Rate limits: a local limit per address, and the limits that all gateways share through the store."""

from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any, Final

from kvstore.apps.limits.limiter import Limiter
from kvstore.apps.verdict import Verdict
from kvstore.base.runtime.promises import Promise
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.problems import CallerGone, LimitReached, StoreUnavailable
from kvstore.gateway.store import Store
from kvstore.rules.limits.limit import Algorithm
from kvstore.rules.limits.policy import parse_rate
from kvstore.rules.limits.subject import subject_of_address

_WITHOUT_POLICIES: Final = (
    "the store has not answered since the gateway started; to serve requests then, set policies_file or "
    "without_policies"
)


class AddressLimit:
    """A cheap local limit per IP address, which is applied before authentication."""

    def __init__(self, limit: str) -> None:
        self.limit = limit
        is_exact = parse_rate({"rate": limit}).algorithm is Algorithm.SLIDING_LOG
        self._limiter = Limiter(limit if is_exact else {"rate": limit, "algorithm": "sliding-counter"})

    def __call__(self, call: GatewayCall) -> None:
        """Raises: LimitReached."""
        verdict = self._limiter.judge(call.address and subject_of_address(call.address))
        if not verdict.allowed:
            after_s = max(1, -(-verdict.retry_after_ms // 1000))
            raise LimitReached("too many requests came from this address", {"Retry-After": str(after_s)})


class SharedLimits:
    """Checks all matching policies and the token's own limit, with at most one request to the store."""

    def __init__(self, store: Store, call_later: Callable[..., Any]) -> None:
        self._store = store
        self._call_later = call_later

    @property
    def knows_policies(self) -> bool:
        """False while `without_policies` decides, because the policies could never be loaded."""
        return self._store.limiter.has_policies or self._store.limiter.is_in_contact

    def __call__(self, call: GatewayCall) -> Promise[None] | None:
        """Raises, or the promise fails with: LimitReached, StoreUnavailable."""
        principal, token = call.principal, call.token
        user, tier = (
            (None, None)
            if principal is None
            else (_encodable(principal.user), _encodable(principal.tier) or None)
        )
        key, own = (None, ()) if token is None else (token.record.api_key, token.limits)
        limiter, endpoint = self._store.limiter, call.endpoint
        verdict = limiter.check_here(
            user=user, key=key, ip=call.address, endpoint=endpoint, tier=tier, own=own
        )
        if verdict is not None:
            _admit(call, verdict)
            return None
        admitted: Promise[None] = Promise()
        call.on_gone = lambda: admitted.fail(CallerGone("the caller left while its limits were checked"))
        done = partial(self._checked, call, admitted)
        if not limiter._ask_then((user, key, call.address, endpoint, tier), own, done):
            check = limiter.check(user=user, key=key, ip=call.address, endpoint=endpoint, tier=tier, own=own)
            self._store.run(check).on_done(lambda checked: done(checked.error or checked.result()))
        return admitted

    def _checked(self, call: GatewayCall, admitted: Promise[None], verdict: Verdict | BaseException) -> None:
        if not self._store.limiter.is_in_contact:
            self._store.report("the store did not answer a limit check: each policy applies its on_outage")
        if isinstance(verdict, BaseException):
            self._store.report(f"a request to the store failed: {verdict}")
            admitted.fail(verdict)
            return
        try:
            if verdict.is_outage and not self._store.limiter.has_policies:
                raise StoreUnavailable(_WITHOUT_POLICIES, retry_after=1)
            _admit(call, verdict)
        except Exception as error:  # noqa: BLE001 - passed on in the promise
            admitted.fail(error)
        else:
            if verdict.delay:
                self._call_later(verdict.delay, admitted.resolve, None)
            else:
                admitted.resolve(None)


def _encodable(claim: str) -> str:
    """Escape lone surrogates, which a JWT claim may contain and which cannot be sent to the store."""
    return claim if claim.isascii() else claim.encode("utf-8", "backslashreplace").decode()


def _admit(call: GatewayCall, verdict: Verdict) -> None:
    if verdict.allowed:
        call.answer_fields, call.would_refuse = _header_lines(verdict), verdict.would_refuse
        return
    if verdict.is_outage:
        raise StoreUnavailable("rate limits cannot be checked at the moment", retry_after=1)
    names = [each.policy for each in verdict.judged if not each.verdict.allowed]
    headers = {name: value for name, value in verdict.headers.items() if name != "Cache-Control"}
    raise LimitReached(
        f"the limit of {' and '.join(names)} is reached", headers, **{"violated-policies": names}
    )


@lru_cache(1024)
def _header_lines(verdict: Verdict) -> str:
    """Cached because all requests admitted from one prefetched allowance share a verdict."""
    return "".join(f"{name}: {value}\r\n" for name, value in verdict.headers.items())
