"""Rate-limiting middleware for aiohttp."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from aiohttp import web

from kvstore.apps.limits.async_limiter import AsyncLimiter
from kvstore.apps.verdict import Verdict
from kvstore.apps.web.limit_responses import set_fields, status_of
from kvstore.apps.web.middleware import Requests, refusal
from kvstore.apps.web.request_limiter import (
    CostOf,
    LocalLimit,
    NameOf,
    Origin,
    RequestLimiter,
    awaited,
    by_address,
)
from kvstore.rules.patterns import canonical

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_FIELDS: Final = web.RequestKey("kvstore.limit_fields", dict[str, str])


def limit_aiohttp(
    app: web.Application,
    limiter: AsyncLimiter | LocalLimit,
    *,
    user: NameOf[web.Request] = by_address,
    tier: NameOf[web.Request] = None,
    key: NameOf[web.Request] = None,
    cost: CostOf[web.Request] = None,
    on_refused: Callable[[web.Request, Verdict], web.StreamResponse | Awaitable[web.StreamResponse]]
    | None = None,
    trusted_proxies: Iterable[str] = (),
    skip: Iterable[str] = (),
) -> web.Application:
    """Add rate limits to an application that has not started yet: `limit_aiohttp(app, AsyncLimiter(kv))`. The
    middleware is appended, so that earlier middlewares can authenticate the user.

    The arguments are those of `RequestLimiter`."""
    limits = RequestLimiter(
        limiter,
        is_async=True,
        user=user,
        tier=tier,
        key=key,
        cost=cost,
        on_refused=on_refused,
        trusted_proxies=trusted_proxies,
    )

    is_skipped = Requests((), skip).is_skipped

    async def refuse(request: web.Request, verdict: Verdict) -> web.StreamResponse:
        response: web.StreamResponse | None = await awaited(limits.own_refusal(request, verdict))
        if response is None:
            headers, body = refusal(verdict)
            return web.Response(status=verdict.status, headers=headers, body=body)
        if (status := status_of(response.status, verdict)) != response.status:
            response.set_status(status)
        set_fields(response.headers, verdict)
        return response

    @web.middleware
    async def limited(request: web.Request, handler: Handler) -> web.StreamResponse:
        # aiohttp routes before it decodes `%2F`, so an escaped slash does not separate segments. `skip` is
        # checked before `canonical`, which would turn `//livez` into the exempt `/livez`.
        endpoint = f"{request.method} {request.rel_url.path_safe.replace('?', '%3F')}"
        if is_skipped(endpoint):
            return await handler(request)
        forwarded_for = ", ".join(request.headers.getall("X-Forwarded-For", ()))
        verdict = await limits.admit_async(
            request, Origin(canonical(endpoint), request.remote, forwarded_for)
        )
        fields = request.setdefault(_FIELDS, {})  # shared by all limits of the application
        if not verdict.allowed:
            fields.clear()
            return await refuse(request, verdict)
        set_fields(fields, verdict)
        try:
            response = await handler(request)
        except web.HTTPException as answer:
            answer.headers.update(fields)
            raise
        if not response.prepared:
            response.headers.update(fields)
        return response

    async def add_fields(request: web.Request, response: web.StreamResponse) -> None:
        """Add the rate limit headers to a response that is streamed while its handler runs."""
        response.headers.update(request.get(_FIELDS, {}))

    app.middlewares.append(limited)
    app.on_response_prepare.append(add_fields)
    return app
