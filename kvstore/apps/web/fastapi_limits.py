"""Rate limits as a FastAPI dependency, which sees the user that other dependencies have authenticated."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextvars import ContextVar
from inspect import Parameter, Signature
from typing import Any, Final

from fastapi import Depends, HTTPException, Response, params
from fastapi.requests import HTTPConnection

from kvstore.apps.limits.async_limiter import AsyncLimiter
from kvstore.apps.verdict import Verdict
from kvstore.apps.web.asgi import origin_of
from kvstore.apps.web.limit_responses import set_fields
from kvstore.apps.web.request_limiter import LocalLimit, RequestLimiter, by_address
from kvstore.base.signatures import signature_of

type Dependency = Callable[..., Any] | params.Depends | None

_CURRENT: Final[ContextVar[object]] = ContextVar("override", default=None)

log = logging.getLogger("kvstore.apps.fastapi_limits")


class LimitExceeded(HTTPException):
    """Becomes a 429 response. To customise it, register `@app.exception_handler(LimitExceeded)`."""

    def __init__(self, verdict: Verdict) -> None:
        super().__init__(verdict.status, verdict.problem()["detail"], verdict.headers)
        self.verdict = verdict


class _Dependency(params.Depends):
    """Works with and without `Depends`. As the default of a parameter, a plain function would be ignored."""

    __hash__ = object.__hash__

    def __init__(self, function: Callable[..., Awaitable[Any]], parameters: list[Parameter]) -> None:
        super().__init__(self)
        self._function = function
        self.__signature__ = Signature(parameters)  # FastAPI finds the dependencies of a function here

    def __eq__(self, other: object) -> bool:
        return self is other or NotImplemented

    async def __call__(self, **arguments: Any) -> Any:
        return await self._function(**arguments)


def limit_fastapi(
    limiter: AsyncLimiter | LocalLimit,
    *,
    user: Dependency = by_address,
    tier: Dependency = None,
    key: Dependency = None,
    cost: Dependency | int = None,
    trusted_proxies: Iterable[str] = (),
    skip: Iterable[str] = (),
) -> Any:
    """Return a dependency for a route, a router or an application, whose value is the verdict.

        @app.get("/report", dependencies=[Depends(limit_fastapi(limiter, user=current_user))])

    The arguments are those of `RequestLimiter`, but `user`, `tier`, `key` and `cost` are dependencies. A
    function with one bare parameter, like `lambda request: …`, gets the request instead. For a request that
    `skip` covers, they run only if the route needs them too."""
    given = {"user": user, "tier": tier, "key": key, "cost": cost}
    functions: dict[str, Any] = {
        name: each.dependency if isinstance(each, params.Depends) else each for name, each in given.items()
    }
    limits = RequestLimiter(limiter, is_async=True, trusted_proxies=trusted_proxies, skip=skip, **functions)

    async def limited(request: HTTPConnection, response: Response, **known: Any) -> Verdict:
        verdict = await limits.admit_async(request, origin_of(request.scope), known)
        if verdict.is_outage:
            raise HTTPException(verdict.status, verdict.problem()["detail"], verdict.headers)
        if not verdict.allowed:
            raise LimitExceeded(verdict)
        set_fields(response.headers, verdict)
        return verdict

    *fixed, _known = signature_of(limited).parameters.values()
    dependencies = [
        Parameter(
            name, Parameter.KEYWORD_ONLY, default=each if isinstance(each, params.Depends) else Depends(each)
        )
        for name, each in given.items()
        if isinstance(each, params.Depends) or (callable(each) and not _takes_request(each))
    ]
    whole = _Dependency(limited, [*fixed, *dependencies])
    return _unless_skipped(whole, limits, fixed) if skip and dependencies else whole


def _unless_skipped(whole: _Dependency, limits: RequestLimiter, fixed: list[Parameter]) -> _Dependency:
    """Wrap `whole` so that its dependencies do not run for a skipped request; one that answers 401 would
    otherwise reject a health probe. FastAPI has no conditional dependencies, but it looks up
    `dependency_overrides` just before it solves each. So a dependency in front of `whole` overrides it for
    that request. All other requests keep the normal dependencies, with FastAPI's cache and OpenAPI."""
    has_warned = False

    async def override_if_skipped(request: HTTPConnection) -> AsyncIterator[None]:
        nonlocal has_warned
        if not limits.is_skipped(origin_of(request.scope)):
            yield
            return
        overrides, key = getattr(request.app, "dependency_overrides", {}), _InThisRequest(whole)

        async def replacement(request: HTTPConnection, response: Response) -> Any:
            del overrides[key]  # Remove it at once, because any override slows all requests.
            return await whole(request=request, response=response)

        overrides[key] = _Dependency(replacement, fixed)
        try:
            yield
        finally:
            if overrides.pop(key, None) and not has_warned:
                has_warned = True
                log.warning(
                    "the limit's dependencies run for skipped endpoints too, because their router is not "
                    "part of a FastAPI application: add it with include_router"
                )

    async def verdict_of(_skip: None, verdict: Verdict) -> Verdict:
        return verdict

    steps = {"_skip": Depends(override_if_skipped, use_cache=False), "verdict": Depends(whole)}
    return _Dependency(
        verdict_of, [Parameter(name, Parameter.KEYWORD_ONLY, default=each) for name, each in steps.items()]
    )


class _InThisRequest:
    """A key for `dependency_overrides` that equals `dependency` only during the request that created the key.
    So no other request, on any thread, finds the override."""

    def __init__(self, dependency: _Dependency) -> None:
        self._dependency = dependency
        _CURRENT.set(self)

    def __hash__(self) -> int:
        return hash(self._dependency)

    def __eq__(self, other: object) -> bool:
        return other is self or (other is self._dependency and _CURRENT.get() is self)


def _takes_request(function: Callable[..., Any]) -> bool:
    """Return whether the function has exactly one parameter, without annotation or default. It must not be
    used as a dependency: FastAPI would fill the parameter from the query, so a client could name any user."""
    parameters = list(signature_of(function).parameters.values())
    is_bare = len(parameters) == 1 and parameters[0].annotation is parameters[0].default is Parameter.empty
    return is_bare or function is by_address
