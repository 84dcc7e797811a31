"""Rate limits as a FastAPI dependency, which sees the user that other dependencies have authenticated."""

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from functools import lru_cache
from inspect import Parameter, Signature, signature
from typing import Any, Final

from fastapi import Depends, HTTPException, Response, params
from fastapi.dependencies.utils import get_dependant, solve_dependencies
from fastapi.exceptions import RequestValidationError, WebSocketRequestValidationError
from fastapi.requests import HTTPConnection

from kvstore.apps.asgi import origin_of
from kvstore.apps.async_limiter import AsyncLimiter
from kvstore.apps.limit_responses import set_fields
from kvstore.apps.request_limiter import LocalLimit, RequestLimiter
from kvstore.apps.verdict import Verdict

Dependency = Callable[..., Any] | params.Depends | None

ROUTES_MAX: Final = 4096
"""For how many routes the analysis of the dependencies is kept."""

log = logging.getLogger(__name__)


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
        return self is other

    async def __call__(self, **arguments: Any) -> Any:
        return await self._function(**arguments)


def limit_fastapi(
    limiter: AsyncLimiter | LocalLimit,
    *,
    user: Dependency = None,
    tier: Dependency = None,
    key: Dependency = None,
    cost: Dependency | int = None,
    trusted_proxies: Iterable[str] = (),
    skip: Iterable[str] = (),
) -> Any:
    """Return a dependency for a route, a router or an application, whose value is the verdict.

        @app.get("/report", dependencies=[Depends(limit_fastapi(limiter, user=current_user))])

    The arguments are those of `RequestLimiter`, but `user`, `tier`, `key` and `cost` are dependencies. A
    function with one bare parameter, like `lambda request: …`, gets the request instead. With `skip`, the
    dependencies run apart from those of the route, and only for requests that are not skipped."""
    skip = skip if isinstance(skip, str) else list(skip)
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

    *fixed, _known = signature(limited).parameters.values()
    dependencies = [
        Parameter(
            name, Parameter.KEYWORD_ONLY, default=each if isinstance(each, params.Depends) else Depends(each)
        )
        for name, each in given.items()
        if isinstance(each, params.Depends) or (callable(each) and not _takes_request(each))
    ]
    whole = _Dependency(limited, [*fixed, *dependencies])
    if not (skip and dependencies):
        return whole
    if _needs_route(_dependant(whole, ())):
        log.warning(
            "the limit's dependencies run for skipped endpoints too, because they need a body, background "
            "tasks or the lifespan: put the limit on a router that does not have those endpoints"
        )
        return whole

    async def unless_skipped(request: HTTPConnection, response: Response) -> Any:
        if limits.is_skipped(origin_of(request.scope)):
            return await limited(request, response)
        return await _solved(whole, request, response)

    return _Dependency(unless_skipped, fixed)


async def _solved(dependency: _Dependency, request: Any, response: Response) -> Any:
    """Run a dependency with those that it needs. FastAPI has no public way to do that on a condition: it runs
    all that a signature names, so one that answers 401 would also reject a probe."""
    async with AsyncExitStack() as stack:
        solved = await solve_dependencies(
            request=request,
            dependant=_dependant(dependency, tuple(request.path_params)),
            response=response,
            dependency_overrides_provider=request.app,
            async_exit_stack=stack,
            embed_body_fields=False,
        )
        if solved.errors:
            is_http = request.scope["type"] == "http"
            raise (RequestValidationError if is_http else WebSocketRequestValidationError)(solved.errors)
        return await dependency(**solved.values)


@lru_cache(ROUTES_MAX)
def _dependant(dependency: _Dependency, path_parameters: tuple[str, ...]) -> Any:
    return get_dependant(path="".join(f"/{{{each}}}" for each in path_parameters), call=dependency)


def _needs_route(dependant: Any) -> bool:
    """Whether a dependency takes what FastAPI provides only to those that a route names."""
    is_of_lifespan = getattr(dependant, "scope", None) == "lifespan"
    takes = dependant.body_params or dependant.background_tasks_param_name
    return bool(takes) or is_of_lifespan or any(map(_needs_route, dependant.dependencies))


def _takes_request(function: Callable[..., Any]) -> bool:
    """Return whether the function has exactly one parameter, without annotation or default. It must not be
    used as a dependency: FastAPI would fill the parameter from the query, so a client could name any user."""
    parameters = list(signature(function).parameters.values())
    return len(parameters) == 1 and parameters[0].annotation is parameters[0].default is Parameter.empty
