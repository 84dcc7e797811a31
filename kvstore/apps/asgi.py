"""Rate-limiting middleware for ASGI applications: FastAPI, Starlette, Django, Quart."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from inspect import isawaitable
from typing import Any

from kvstore.apps.async_limiter import AsyncLimiter
from kvstore.apps.middleware import UNKNOWN, Requests, endpoint_of, refusal
from kvstore.apps.verdict import Verdict
from kvstore.errors import Unavailable

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]

POLICY_VIOLATION = 1008


class LimitASGI:
    """Applies the cluster's rate limits: `app = LimitASGI(app, AsyncLimiter(kv), user=name_of)`.

    Args:
        user: returns the user of an ASGI scope, or None; may be a coroutine function. It must rely on
            credentials, like a session or a token, and not on a name that the caller merely states.
        trusted_proxies: the networks whose `X-Forwarded-For` header is trusted.
        skip: endpoints that are never limited, like "/livez"."""

    def __init__(
        self,
        app: Application,
        limiter: AsyncLimiter,
        *,
        user: Callable[[Scope], str | None | Awaitable[str | None]] | None = None,
        trusted_proxies: Iterable[str] = (),
        skip: Iterable[str] = (),
    ) -> None:
        if not isinstance(limiter, AsyncLimiter):
            raise TypeError(f"limiter must be an AsyncLimiter, not {type(limiter).__name__}")
        self._app = app
        root_path = getattr(app, "root_path", "")
        self._root_path = root_path if isinstance(root_path, str) else ""
        """Read from the app, because `FastAPI(root_path=…)` adds it to the scope only after this
        middleware."""
        self._limiter = limiter
        self._user = user
        self._requests = Requests(trusted_proxies, skip)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, receive, send)
        root = self._root_path or scope.get("root_path", "")
        endpoint = endpoint_of(scope.get("method", "GET"), scope["path"], root)
        if self._requests.is_skipped(endpoint):
            return await self._app(scope, receive, send)
        verdict = await self._check(scope, endpoint)
        if not verdict.allowed:
            return await _refuse(scope, receive, send, verdict)
        if verdict.delay:
            await asyncio.sleep(verdict.delay)
        fields = _lines(verdict.headers)

        async def send_with_fields(message: Message) -> None:
            if message["type"] in ("http.response.start", "websocket.accept"):
                message["headers"] = [*message.get("headers", ()), *fields]
            await send(message)

        await self._app(scope, receive, send_with_fields)

    async def _check(self, scope: Scope, endpoint: str) -> Verdict:
        user = None if self._user is None else self._user(scope)
        forwarded_for = b", ".join(value for name, value in scope["headers"] if name == b"x-forwarded-for")
        peer = scope.get("client")
        ip = self._requests.address_of(peer[0] if peer else None, forwarded_for.decode("latin-1"))
        try:
            return await self._limiter.check(
                user=await user if isawaitable(user) else user, ip=ip, endpoint=endpoint
            )
        except Unavailable:
            return UNKNOWN


async def _refuse(scope: Scope, receive: Receive, send: Send, verdict: Verdict) -> None:
    kind = "http.response"
    if scope["type"] == "websocket":
        await receive()  # the `websocket.connect` message
        if "websocket.http.response" not in scope.get("extensions", {}):
            return await send({"type": "websocket.close", "code": POLICY_VIOLATION})
        kind = "websocket.http.response"
    headers, body = refusal(verdict)
    await send({"type": f"{kind}.start", "status": verdict.status, "headers": _lines(headers)})
    await send({"type": f"{kind}.body", "body": body})


def _lines(headers: dict[str, str]) -> list[tuple[bytes, bytes]]:
    return [(name.lower().encode(), value.encode()) for name, value in headers.items()]
