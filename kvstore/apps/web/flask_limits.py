"""Rate limits for Flask views, which see the user that the application has authenticated."""

from collections.abc import Callable, Iterator
from functools import wraps
from inspect import isfunction
from typing import Any, Final, Unpack, cast
from weakref import WeakSet

from flask import Flask, Response, after_this_request, current_app, request, request_started

from kvstore.apps.limits.blocking_limiter import BlockingLimiter
from kvstore.apps.verdict import Verdict
from kvstore.apps.web.limit_responses import set_fields, status_of
from kvstore.apps.web.middleware import refusal
from kvstore.apps.web.request_limiter import LocalLimit, Options, RequestLimiter, by_address, id_of
from kvstore.apps.web.wsgi import origin_of

_WRAPPED: Final[WeakSet[object]] = WeakSet()
"""The functions that a limit was put around."""


def limit_flask[V: Callable[..., Any]](
    limiter: BlockingLimiter | LocalLimit, **options: Unpack[Options]
) -> Callable[[V], V]:
    """Return a decorator for views. Put it below `@app.route`, and below any that authenticates.

        @app.get("/report")
        @limit_flask(Limiter(kv), user=lambda request: g.user)
        def report(): ...

    The options are those of `RequestLimiter`. `user` defaults to the user of Flask-Login, if the
    application has it. `on_refused` returns whatever a view may return."""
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
            verdict = limits.admit(request, origin_of(request.environ))

            @after_this_request
            def add_fields(response: Response) -> Response:
                set_fields(response.headers, verdict)
                return response

            return current_app.ensure_sync(view)(*arguments, **named) if verdict.allowed else refuse(verdict)

        _WRAPPED.update(_inside(limited))
        return cast(V, limited)

    return decorate


@request_started.connect
def _check_that_the_limit_is_routed(app: Flask, **_: object) -> None:
    """Flask keeps the function that `@app.route` gets, so a decorator above that line is never called. An
    application may still route a function twice, with and without its limit."""
    view = app.view_functions.get(request.endpoint or "")
    is_wrapped = isfunction(view) and view in _WRAPPED
    if is_wrapped and not any(view in _inside(each) for each in app.view_functions.values()):
        raise RuntimeError(f"the view {request.endpoint} has no limit: put limit_flask below its @app.route")


def _inside(view: object) -> Iterator[object]:
    """The functions that a decorated view wraps."""
    while isfunction(view := getattr(view, "__wrapped__", None)):
        yield view


def _logged_in_user(request: object) -> Any:
    if not hasattr(current_app, "login_manager"):
        return by_address(request)
    from flask_login import current_user  # late, because it is optional

    if (name := current_user.get_id()) not in (None, ""):
        return name
    return id_of(current_user) if current_user.is_authenticated else by_address(request)
