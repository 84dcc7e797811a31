"""Rate-limiting middleware for WSGI applications: Flask, Django, Bottle."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from http import HTTPStatus
from inspect import iscoroutinefunction
from typing import TYPE_CHECKING, Any

from kvstore.apps.blocking_limiter import BlockingLimiter
from kvstore.apps.middleware import UNKNOWN, Requests, endpoint_of, refusal
from kvstore.apps.verdict import Verdict
from kvstore.errors import Unavailable

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment


class LimitWSGI:
    """Applies the cluster's rate limits: `app.wsgi_app = LimitWSGI(app.wsgi_app, Limiter(kv), user=name_of)`.

    Args:
        user: returns the user of a WSGI environ, or None. It must rely on credentials, like a session or a
            token, and not on a name that the caller merely states.
        trusted_proxies: the networks whose `X-Forwarded-For` header is trusted.
        skip: endpoints that are never limited, like "/livez"."""

    def __init__(
        self,
        app: WSGIApplication,
        limiter: BlockingLimiter,
        *,
        user: Callable[[WSGIEnvironment], str | None] | None = None,
        trusted_proxies: Iterable[str] = (),
        skip: Iterable[str] = (),
    ) -> None:
        if not isinstance(limiter, BlockingLimiter):
            raise TypeError(f"limiter must be what Limiter(kv) makes, not {type(limiter).__name__}")
        if iscoroutinefunction(user):
            raise TypeError("user is an `async def`, which is not awaited under WSGI: use a plain `def`")
        self._app = app
        self._limiter = limiter
        self._user = user
        self._requests = Requests(trusted_proxies, skip)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        root, path = _text(environ.get("SCRIPT_NAME", "")).rstrip("/"), _text(environ.get("PATH_INFO", ""))
        # Flask routes `login` as `/login`, and SCRIPT_NAME can end in the middle of a segment.
        endpoint = endpoint_of(environ["REQUEST_METHOD"], f"{root}/{path.removeprefix('/')}", root)
        if self._requests.is_skipped(endpoint):
            return self._app(environ, start_response)
        verdict = self._check(environ, endpoint)
        if not verdict.allowed:
            headers, body = refusal(verdict)
            start_response(f"{verdict.status} {HTTPStatus(verdict.status).phrase}", list(headers.items()))
            return [body]
        if verdict.delay:
            time.sleep(verdict.delay)
        fields = list(verdict.headers.items())

        def start_with_fields(status: str, headers: list[tuple[str, str]], *error: Any) -> Any:
            return start_response(status, [*headers, *fields], *error)

        return self._app(environ, start_with_fields)

    def _check(self, environ: WSGIEnvironment, endpoint: str) -> Verdict:
        ip = self._requests.address_of(environ.get("REMOTE_ADDR"), environ.get("HTTP_X_FORWARDED_FOR", ""))
        user = None if self._user is None else self._user(environ)
        try:
            return self._limiter.check(user=user, ip=ip, endpoint=endpoint)
        except Unavailable:
            return UNKNOWN


def _text(value: str) -> str:
    """WSGI passes the bytes of a path as Latin-1."""
    return value.encode("latin-1").decode("utf-8", "replace")
