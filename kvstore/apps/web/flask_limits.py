"""Rate limits for Flask views, which see the user that the application has authenticated."""

from collections.abc import Callable
from functools import wraps
from typing import Any, Unpack, cast

from flask import Response, after_this_request, current_app, request

from kvstore.apps.limits.blocking_limiter import BlockingLimiter
from kvstore.apps.verdict import Verdict
from kvstore.apps.web.limit_responses import set_fields, status_of
from kvstore.apps.web.middleware import refusal
from kvstore.apps.web.request_limiter import LocalLimit, Options, RequestLimiter, id_of
from kvstore.apps.web.wsgi import origin_of


def limit_flask[V: Callable[..., Any]](
    limiter: BlockingLimiter | LocalLimit, **options: Unpack[Options]
) -> Callable[[V], V]:
    """Return a decorator for views. Put it below `@app.route`, and below any that authenticates.

        @app.get("/report")
        @limit_flask(Limiter(kv), user=lambda request: g.user)
        def report(): ...

    The options are those of `RequestLimiter`. `user` defaults to the user of Flask-Login, if the
    application has it. `on_refused` returns whatever a view may return."""
    has_user = "user" in options
    options.setdefault("user", _logged_in_user)
    limits = RequestLimiter(limiter, is_async=False, **options)

    def refuse(verdict: Verdict) -> Any:
        if (own := limits.own_refusal(request, verdict)) is None:
            headers, body = refusal(verdict)
            return Response(body, verdict.status, headers)
        response = current_app.make_response(own)
        response.status_code = status_of(response.status_code, verdict)
        set_fields(response.headers, verdict)
        return response

    def decorate(view: V) -> V:
        @wraps(view)
        def limited(*arguments: Any, **named: Any) -> Any:
            origin = origin_of(request.environ)
            verdict = limits.admit(request, origin)
            if not (has_user or hasattr(current_app, "login_manager") or limits.is_skipped(origin)):
                limits.warn_if_needed({"user"}, origin)

            @after_this_request
            def add_fields(response: Response) -> Response:
                set_fields(response.headers, verdict)
                return response

            return current_app.ensure_sync(view)(*arguments, **named) if verdict.allowed else refuse(verdict)

        return cast(V, limited)

    return decorate


def _logged_in_user(request: object) -> Any:
    if not hasattr(current_app, "login_manager"):
        return None
    from flask_login import current_user  # late, because it is optional

    if (name := current_user.get_id()) not in (None, ""):
        return name
    return id_of(current_user) if current_user.is_authenticated else None
