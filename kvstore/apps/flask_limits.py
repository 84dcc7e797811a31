"""Rate limits for Flask views, which see the user that the application has authenticated."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, Unpack, cast

from flask import Response, after_this_request, current_app, request

from kvstore.apps.blocking_limiter import BlockingLimiter
from kvstore.apps.middleware import refusal
from kvstore.apps.request_limiter import LocalLimit, Options, RequestLimiter
from kvstore.apps.wsgi import origin_of

V = TypeVar("V", bound=Callable[..., Any])


def limit_flask(limiter: BlockingLimiter | LocalLimit, **options: Unpack[Options]) -> Callable[[V], V]:
    """Return a decorator for views. Put it below `@app.route`, and below any that authenticates.

        @app.get("/report")
        @limit_flask(Limiter(kv), user=lambda request: g.user)
        def report(): ...

    The options are those of `RequestLimiter`. `on_refused` returns whatever a view may return."""
    limits = RequestLimiter(limiter, is_async=False, **options)

    def decorate(view: V) -> V:
        @wraps(view)
        def limited(*arguments: Any, **named: Any) -> Any:
            verdict = limits.admit(request, origin_of(request.environ))

            @after_this_request
            def add_fields(response: Response) -> Response:
                for name, value in verdict.headers.items():
                    response.headers.setdefault(name, value)
                return response

            if verdict.allowed:
                return current_app.ensure_sync(view)(*arguments, **named)
            if (own := limits.own_refusal(request, verdict)) is not None:
                return own
            headers, body = refusal(verdict)
            return Response(body, verdict.status, headers)

        return cast(V, limited)

    return decorate
