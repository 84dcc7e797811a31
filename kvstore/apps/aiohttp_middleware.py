"""Rate-limiting middleware for aiohttp."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from inspect import isawaitable
from typing import Final

from aiohttp import web

from kvstore.apps.async_limiter import AsyncLimiter
from kvstore.apps.middleware import UNKNOWN, Requests, refusal
from kvstore.apps.verdict import Verdict
from kvstore.errors import Unavailable
from kvstore.patterns import canonical

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

_FIELDS: Final = web.RequestKey("kvstore.limit_fields", dict[str, str])


def limit_aiohttp(
    app: web.Application,
    limiter: AsyncLimiter,
    *,
    user: Callable[[web.Request], str | None | Awaitable[str | None]] | None = None,
    trusted_proxies: Iterable[str] = (),
    skip: Iterable[str] = (),
) -> web.Application:
    """Add rate limits to an application that has not started yet: `limit_aiohttp(app, AsyncLimiter(kv))`. The
    middleware is appended, so that earlier middlewares can authenticate the user.

    Args:
        user: returns the user of a request, or None; may be a coroutine function. It must rely on
            credentials, like a session or a token, and not on a name that the caller merely states.
        trusted_proxies: the networks whose `X-Forwarded-For` header is trusted.
        skip: endpoints that are never limited, like "/livez"."""
    if not isinstance(limiter, AsyncLimiter):
        raise TypeError(f"limiter must be an AsyncLimiter, not {type(limiter).__name__}")
    requests = Requests(trusted_proxies, skip)

    async def check(request: web.Request, endpoint: str) -> Verdict:
        name = None if user is None else user(request)
        ip = requests.address_of(request.remote, ", ".join(request.headers.getall("X-Forwarded-For", ())))
        try:
            return await limiter.check(
                user=await name if isawaitable(name) else name, ip=ip, endpoint=endpoint
            )
        except Unavailable:
            return UNKNOWN

    @web.middleware
    async def limited(request: web.Request, handler: Handler) -> web.StreamResponse:
        # aiohttp routes before it decodes `%2F`, so an escaped slash does not separate segments.
        endpoint = f"{request.method} {request.rel_url.path_safe.replace('?', '%3F')}"
        if requests.is_skipped(endpoint):
            return await handler(request)
        verdict = await check(request, canonical(endpoint))
        if not verdict.allowed:
            headers, body = refusal(verdict)
            return web.Response(status=verdict.status, headers=headers, body=body)
        if verdict.delay:
            await asyncio.sleep(verdict.delay)
        fields = request[_FIELDS] = verdict.headers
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
