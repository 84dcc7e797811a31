"""Rate-limiting middleware for ASGI applications: FastAPI, Starlette, Django, Quart."""

from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any

from kvstore.apps.limits.async_limiter import AsyncLimiter
from kvstore.apps.verdict import Verdict
from kvstore.apps.web.limit_responses import status_of, with_fields
from kvstore.apps.web.middleware import endpoint_of, refusal
from kvstore.apps.web.request_limiter import (
    CostOf,
    LocalLimit,
    NameOf,
    Origin,
    RequestLimiter,
    awaited,
    by_address,
)

type Scope = MutableMapping[str, Any]
type Message = MutableMapping[str, Any]
type Receive = Callable[[], Awaitable[Message]]
type Send = Callable[[Message], Awaitable[None]]
type Application = Callable[[Scope, Receive, Send], Awaitable[None]]

POLICY_VIOLATION = 1008


class LimitASGI:
    """Applies rate limits: `app = LimitASGI(app, AsyncLimiter(kv), user=name_of)`.

    The arguments are those of `RequestLimiter`. `user`, `tier`, `key` and `cost` are called with the ASGI
    scope. `on_refused` returns an ASGI application, such as a Starlette response."""

    def __init__(
        self,
        app: Application,
        limiter: AsyncLimiter | LocalLimit,
        *,
        user: NameOf[Scope] = by_address,
        tier: NameOf[Scope] = None,
        key: NameOf[Scope] = None,
        cost: CostOf[Scope] = None,
        on_refused: Callable[[Scope, Verdict], Application | Awaitable[Application]] | None = None,
        trusted_proxies: Iterable[str] = (),
        skip: Iterable[str] = (),
    ) -> None:
        self._limits = RequestLimiter(
            limiter,
            is_async=True,
            user=user,
            tier=tier,
            key=key,
            cost=cost,
            on_refused=on_refused,
            trusted_proxies=trusted_proxies,
            skip=skip,
        )
        self._app = app
        root_path = getattr(app, "root_path", "")
        self._root_path = root_path if isinstance(root_path, str) else ""
        """The prefix at which the app is mounted. It is read from the app, because `FastAPI(root_path=…)`
        adds it to the scope only after this middleware has run."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            return await self._app(scope, receive, send)
        verdict = await self._limits.admit_async(scope, origin_of(scope, self._root_path))
        if verdict.allowed:
            return await self._app(scope, receive, _adding(verdict, send) if verdict.judged else send)
        kind = "http.response"
        if scope["type"] == "websocket":
            await receive()  # the `websocket.connect` message
            if "websocket.http.response" not in scope.get("extensions", {}):
                return await send({"type": "websocket.close", "code": POLICY_VIOLATION})
            kind = "websocket.http.response"
        if (own := await awaited(self._limits.own_refusal(scope, verdict))) is not None:
            await own(scope, receive, _adding(verdict, send))
            return None
        headers, body = refusal(verdict)
        await send(
            {"type": f"{kind}.start", "status": verdict.status, "headers": _lines(_lower(headers).items())}
        )
        await send({"type": f"{kind}.body", "body": body})


def origin_of(scope: Scope, root_path: str = "") -> Origin:
    endpoint = endpoint_of(scope.get("method", "GET"), scope["path"], root_path or scope.get("root_path", ""))
    forwarded_for = b", ".join(value for name, value in scope["headers"] if name == b"x-forwarded-for")
    peer = scope.get("client")
    return Origin(endpoint, peer[0] if peer else None, forwarded_for.decode("latin-1"))


def _adding(verdict: Verdict, send: Send) -> Send:
    async def send_with_fields(message: Message) -> None:
        if message["type"] in ("http.response.start", "websocket.accept", "websocket.http.response.start"):
            own = [
                (str(name, "latin-1"), str(value, "latin-1")) for name, value in message.get("headers", ())
            ]
            message["headers"] = _lines(with_fields(own, _lower(verdict.headers), verdict))
            if not verdict.allowed and "status" in message:
                message["status"] = status_of(message["status"], verdict)
        await send(message)

    return send_with_fields


def _lower(headers: dict[str, str]) -> dict[str, str]:
    return {name.lower(): value for name, value in headers.items()}


def _lines(headers: Iterable[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]
