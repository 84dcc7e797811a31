"""Rate-limiting middleware for WSGI applications: Flask, Django, Bottle."""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

from collections.abc import Callable, Iterable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from kvstore.apps.limits.blocking_limiter import BlockingLimiter
from kvstore.apps.verdict import Verdict
from kvstore.apps.web.limit_responses import status_of, with_fields
from kvstore.apps.web.middleware import endpoint_of, refusal
from kvstore.apps.web.request_limiter import CostOf, LocalLimit, NameOf, Origin, RequestLimiter, by_address

if TYPE_CHECKING:
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment


class LimitWSGI:
    """Applies rate limits: `app.wsgi_app = LimitWSGI(app.wsgi_app, Limiter(kv), user=name_of)`.

    The arguments are those of `RequestLimiter`. The functions get the WSGI environ. `on_refused` returns a
    WSGI application, such as a response of Flask."""

    def __init__(
        self,
        app: WSGIApplication,
        limiter: BlockingLimiter | LocalLimit,
        *,
        user: NameOf[WSGIEnvironment] = by_address,
        tier: NameOf[WSGIEnvironment] = None,
        key: NameOf[WSGIEnvironment] = None,
        cost: CostOf[WSGIEnvironment] = None,
        on_refused: Callable[[WSGIEnvironment, Verdict], WSGIApplication] | None = None,
        trusted_proxies: Iterable[str] = (),
        skip: Iterable[str] = (),
    ) -> None:
        self._limits = RequestLimiter(
            limiter,
            is_async=False,
            user=user,
            tier=tier,
            key=key,
            cost=cost,
            on_refused=on_refused,
            trusted_proxies=trusted_proxies,
            skip=skip,
        )
        self._app = app

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        verdict = self._limits.admit(environ, origin_of(environ))
        app: WSGIApplication | None = (
            self._app if verdict.allowed else self._limits.own_refusal(environ, verdict)
        )
        if app is None:
            headers, body = refusal(verdict)
            start_response(_status_line(verdict.status), list(headers.items()))
            return [body]

        def start_with_fields(status: str, headers: list[tuple[str, str]], *error: Any) -> Any:
            if not verdict.allowed and (code := status_of(int(status[:3]), verdict)) != int(status[:3]):
                status = _status_line(code)
            return start_response(status, with_fields(headers, verdict.headers, verdict), *error)

        return app(environ, start_with_fields)


def origin_of(environ: WSGIEnvironment) -> Origin:
    root, path = _text(environ.get("SCRIPT_NAME", "")).rstrip("/"), _text(environ.get("PATH_INFO", ""))
    # Flask routes `login` as `/login`, and SCRIPT_NAME can end in the middle of a segment.
    endpoint = endpoint_of(environ["REQUEST_METHOD"], f"{root}/{path.removeprefix('/')}", root)
    return Origin(endpoint, environ.get("REMOTE_ADDR"), environ.get("HTTP_X_FORWARDED_FOR", ""))


def _status_line(status: int) -> str:
    return f"{status} {HTTPStatus(status).phrase}"


def _text(value: str) -> str:
    """Decode a path as UTF-8. WSGI passes its bytes as Latin-1 text."""
    return value.encode("latin-1").decode("utf-8", "replace")
