"""The rate-limiting logic that all web middlewares, decorators and dependencies share."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from inspect import isawaitable, iscoroutinefunction
from typing import Any, Final, NamedTuple, TypedDict
from uuid import UUID

from kvstore.apps.limits.async_limiter import AsyncLimiter
from kvstore.apps.limits.blocking_limiter import BlockingLimiter
from kvstore.apps.limits.limiter import Limiter
from kvstore.apps.limits.shared_limits import check_cost
from kvstore.apps.verdict import Verdict
from kvstore.apps.web.middleware import UNKNOWN, Requests, is_proxy
from kvstore.errors import CostTooHigh, Unavailable
from kvstore.rules.limits.subject import caller, subject_of, subject_of_address
from kvstore.rules.patterns import is_request
from kvstore.types import plain_text

type Name = str | bytes | int | UUID | None
type NameOf[R] = Callable[[R], Name | Awaitable[Name]] | None
type CostOf[R] = Callable[[R], int | Awaitable[int]] | int | None
type LocalLimit = Limiter | str
"""A limiter of this process, or its rate, like "100/minute"."""

_FREE: Final = Verdict(True)
_UNNAMED: Final = "it has no name: pass a function as `user` that returns a name, an id, or None if anonymous"
_BEHIND_A_PROXY: Final = (
    "so it counts by address, and all callers behind the proxy at %s share one limit. Pass "
    "`trusted_proxies`, or pass `user`: a function, or None to count no users here"
)
_ADDRESS: Final = object()

log = logging.getLogger("kvstore.apps.request_limiter")


class Options(TypedDict, total=False):
    """The arguments of `RequestLimiter`, for functions that pass them on."""

    user: NameOf[Any]
    tier: NameOf[Any]
    key: NameOf[Any]
    cost: CostOf[Any]
    on_refused: Callable[[Any, Verdict], Any] | None
    trusted_proxies: Iterable[str]
    skip: Iterable[str]


class Origin(NamedTuple):
    """What the server knows of a request."""

    endpoint: str
    peer: str | None
    forwarded_for: str


def by_address(request: object) -> Any:
    """The default of `user`: policies by user count each address as a user, like `ip:203.0.113.7`."""
    return _ADDRESS


class RequestLimiter:
    """Checks the requests of a web application against a limiter.

    `user`, `tier`, `key` and `cost` are called with the framework's request. With `is_async` they may be
    coroutine functions.

    Args:
        limiter: a limiter of the cluster, or of this process. The latter counts a request by its user, else
            by its key, else by its address.
        user, tier, key: return the request's user, tier and API key, or None. They must rely on credentials,
            like a session or a token, and not on a name that the caller merely states. Without
            `user`, policies by user count each address. With `user=None`, they count nothing here.
        cost: how many requests this one counts as, or a function that returns it. A cost of 0 always passes.
        on_refused: gets the request and the verdict, and returns the response in place of the usual 429.
        trusted_proxies: the networks whose `X-Forwarded-For` header is trusted.
        skip: endpoints that are never limited, like "/livez"."""

    def __init__(
        self,
        limiter: AsyncLimiter | BlockingLimiter | LocalLimit,
        *,
        is_async: bool,
        user: NameOf[Any] = by_address,
        tier: NameOf[Any] = None,
        key: NameOf[Any] = None,
        cost: CostOf[Any] = None,
        on_refused: Callable[[Any, Verdict], Any] | None = None,
        trusted_proxies: Iterable[str] = (),
        skip: Iterable[str] = (),
    ) -> None:
        self._limiter = Limiter(limiter) if isinstance(limiter, str) else limiter
        if not isinstance(self._limiter, (Limiter, AsyncLimiter if is_async else BlockingLimiter)):
            shared = "an AsyncLimiter" if is_async else "what Limiter(kv) makes"
            raise TypeError(f'limiter must be {shared} or like "100/minute", not {type(limiter).__name__}')
        if tier is not None and isinstance(self._limiter, Limiter):
            raise TypeError(
                "tier needs the policies of a cluster: a limiter of one process has only one rate"
            )
        self._fixed = {} if cost is None or callable(cost) else {"cost": check_cost(cost)}
        given = {"user": user, "tier": tier, "key": key, "cost": cost if callable(cost) else None}
        self._functions = {name: each for name, each in given.items() if each is not None}
        for name, function in (*self._functions.items(), ("on_refused", on_refused)):
            if function is not None and not callable(function):
                raise TypeError(f"{name} must be a function of the request, not {type(function).__name__}")
            if not is_async and iscoroutinefunction(function):
                raise TypeError(f"{name} is an `async def`, which is not awaited here: use a plain `def`")
        self._not_given = {"user", "tier", "key"} - self._functions.keys()
        self._warned_of: set[str] = set()
        self._on_refused = on_refused
        self._requests = Requests(trusted_proxies, skip)

    def admit(self, request: object, origin: Origin) -> Verdict:
        """Check a request, and wait for a leaky bucket's delay."""
        verdict = self.check(request, origin)
        if verdict.allowed and verdict.delay:
            time.sleep(verdict.delay)
        return verdict

    def check(self, request: object, origin: Origin) -> Verdict:
        """Like `admit`, but the caller must wait for the delay."""
        if self.is_skipped(origin):
            return _FREE
        found = {name: function(request) for name, function in self._functions.items()}
        facts = self._facts(found, origin)
        try:
            verdict = self._ask(facts)
        except (Unavailable, CostTooHigh) as error:
            return _verdict_of(error)
        self._warn_if_needed(facts, found, origin)
        assert isinstance(verdict, Verdict), "the limiter is not an async one"
        return verdict

    async def admit_async(self, request: object, origin: Origin, known: Mapping[str, Any] = {}) -> Verdict:
        """`admit` on asyncio. `known` has the results of the functions that the framework has called."""
        if self.is_skipped(origin):
            return _FREE
        found = dict(known)
        for name, function in self._functions.items():
            if name not in found:
                found[name] = await awaited(function(request))
        facts = self._facts(found, origin)
        try:
            verdict: Verdict = await awaited(self._ask(facts))
        except (Unavailable, CostTooHigh) as error:
            return _verdict_of(error)
        self._warn_if_needed(facts, found, origin)
        if verdict.allowed and verdict.delay:
            await asyncio.sleep(verdict.delay)
        return verdict

    def is_skipped(self, origin: Origin) -> bool:
        return self._requests.is_skipped(origin.endpoint)

    def _warn_if_needed(self, facts: dict[str, Any], found: dict[str, Any], origin: Origin) -> None:
        """Log once for each identity, like "user", that the check lacks and a policy needs."""
        if isinstance(self._limiter, Limiter):
            return
        is_address = found.get("user") is _ADDRESS
        unknown = self._not_given | {"user"} if is_address or facts["user"] == "" else self._not_given
        unknown = unknown - self._warned_of
        is_shared = is_address and "user" in unknown and is_proxy(facts["ip"], origin.forwarded_for)
        for rule in self._limiter._rules() if unknown else ():
            needed = unknown & rule.identities
            # The address stands in for the user in a count, but chooses no user's rate.
            if is_address and not is_shared and "user" not in rule.rate_identities:
                needed.discard("user")
            if needed and rule.covers_endpoint(caller(endpoint=origin.endpoint)):
                for name in needed - self._warned_of:
                    self._warned_of.add(name)
                    advice = f"pass a function as `{name}`"
                    if name == "user" and facts["user"] == "":
                        advice = _UNNAMED
                    elif name == "user" and is_shared and "user" in rule.policy.by:
                        advice = _BEHIND_A_PROXY % facts["ip"]
                    message = "the policy %s needs the %s of a request, which is not known here: %s"
                    log.warning(message, rule.name, name, advice)

    def own_refusal(self, request: object, verdict: Verdict) -> Any:
        """What `on_refused` returns. None means the usual response, which an outage always gets."""
        return None if self._on_refused is None or verdict.is_outage else self._on_refused(request, verdict)

    def _facts(self, found: dict[str, Any], origin: Origin) -> dict[str, Any]:
        """The arguments of a check."""
        ip = self._requests.address_of(origin.peer, origin.forwarded_for)
        if found.get("user") is _ADDRESS:
            found = found | {"user": None if isinstance(self._limiter, Limiter) else subject_of_address(ip)}
        facts = {name: each if name == "cost" else _text(each, name) for name, each in found.items()}
        # A server may pass on a target like `*`. That is the sender's mistake, and must not fail the check.
        endpoint = origin.endpoint if is_request(origin.endpoint) else None
        return {"user": None, **self._fixed, **facts, "ip": ip, "endpoint": endpoint}

    def _ask(self, facts: dict[str, Any]) -> Verdict | Awaitable[Verdict]:
        cost = facts.get("cost", 1)
        if cost == 0:
            return _FREE
        if not isinstance(self._limiter, Limiter):
            return self._limiter.check(**facts)
        sender = caller(facts["user"], facts.get("key"), facts["ip"])
        name = subject_of("user", sender) or subject_of("key", sender) or subject_of("ip", sender)
        return self._limiter.check(name or "", cost)


def id_of(user: object) -> str:
    """The id of a framework's authenticated user that has no name, or "" if it has no id either."""
    ids = (getattr(user, name, None) for name in ("pk", "id"))
    return next((plain_text(each) for each in ids if each not in (None, "")), "")


async def awaited(result: Any) -> Any:
    """The result of a function that may be a coroutine function."""
    return await result if isawaitable(result) else result


def _verdict_of(error: Unavailable | CostTooHigh) -> Verdict:
    """The sender of a request may control its cost, so a cost that can never pass is not a server error."""
    return UNKNOWN if isinstance(error, Unavailable) else Verdict(False)


def _text(name: object, what: str) -> str | None:
    if name is None or isinstance(name, str):
        # A header that is not UTF-8 may arrive with lone surrogates, which cannot be sent to the cluster.
        return name and name.encode("utf-8", "backslashreplace").decode()
    if isinstance(name, bytes):
        return name.decode("utf-8", "backslashreplace")
    if isinstance(name, int | UUID) and not isinstance(name, bool):
        return str(name)
    raise TypeError(f"{what} must return text, an id or None, not {type(name).__name__}")
