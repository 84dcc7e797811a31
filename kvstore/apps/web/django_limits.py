"""Rate limits for Django, which see `request.user`: a decorator for views, and a class for `MIDDLEWARE`."""

import asyncio
from collections.abc import Callable, Mapping
from functools import wraps
from itertools import dropwhile
from typing import Any, Final, Unpack, cast

from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest, HttpResponse
from django.utils.module_loading import import_string

from kvstore.apps.caches.functions import FunctionCall, unwrapped
from kvstore.apps.limits.blocking_limiter import BlockingLimiter
from kvstore.apps.verdict import Verdict
from kvstore.apps.web.limit_responses import set_fields, status_of
from kvstore.apps.web.middleware import endpoint_of, refusal
from kvstore.apps.web.request_limiter import (
    LocalLimit,
    Options,
    Origin,
    RequestLimiter,
    awaited,
    by_address,
    id_of,
)

_REST_PROBLEM: Final = (
    "REST framework authenticates inside its views, so users of tokens would pass the policies by user. Put "
    "method_decorator(limit_django(...)) on the view's methods, or give `user`: a function, or None to count "
    "no users here"
)


def limit_django[V: Callable[..., Any]](
    limiter: BlockingLimiter | LocalLimit, **options: Unpack[Options]
) -> Callable[[V], V]:
    """Return a decorator for views, which may be `async def`: `@limit_django("5/minute")`.

    The options are those of `RequestLimiter`. Their functions are plain `def`s, and may use the database.
    `user` defaults to the name of the logged-in user, else to the id, and for an anonymous caller to the
    address. `on_refused` returns an `HttpResponse`."""
    needs_users = _needs_djangos_users({"limiter": limiter, **options})
    options.setdefault("user", _logged_in_user)
    limits = RequestLimiter(limiter, is_async=False, **options)

    def refuse(request: HttpRequest, verdict: Verdict) -> Any:
        if (own := limits.own_refusal(request, verdict)) is not None:
            own.status_code = status_of(own.status_code, verdict)
            return own
        headers, body = refusal(verdict)
        return HttpResponse(body, status=verdict.status, headers=headers)

    def finish(response: Any, verdict: Verdict) -> Any:
        set_fields(response.headers, verdict)
        return response

    def decorate(view: V) -> V:
        if needs_users and hasattr(getattr(view, "cls", None), "authentication_classes"):
            raise ImproperlyConfigured(f"limit_django around a view of REST framework: {_REST_PROBLEM}")

        def limited(request: HttpRequest, *arguments: Any, **named: Any) -> Any:
            verdict = limits.admit(request, _origin_of(request))
            response = view(request, *arguments, **named) if verdict.allowed else refuse(request, verdict)
            return finish(response, verdict)

        async def limited_async(request: HttpRequest, *arguments: Any, **named: Any) -> Any:
            verdict = await sync_to_async(limits.check)(request, _origin_of(request))
            if not verdict.allowed:
                return finish(await sync_to_async(refuse)(request, verdict), verdict)
            if verdict.delay:
                await asyncio.sleep(verdict.delay)
            return finish(await awaited(view(request, *arguments, **named)), verdict)

        return cast(V, wraps(view)(limited_async if _is_async(view) else limited))

    return decorate


class LimitDjango:
    """Limits all requests. List "kvstore.apps.LimitDjango" in `MIDDLEWARE`, after the authentication.

    The setting `KVSTORE_LIMITS` holds the arguments of `limit_django`. The limiter and the functions may be
    given as dotted paths: `{"limiter": "shop.limits.limiter", "skip": ["/livez"]}`."""

    sync_capable = async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        options = dict(getattr(settings, "KVSTORE_LIMITS", {}))
        if "limiter" not in options:
            raise ImproperlyConfigured(
                'LimitDjango needs a setting like KVSTORE_LIMITS = {"limiter": "100/minute"}'
            )
        classes = [each.rpartition(".")[2] for each in settings.MIDDLEWARE]
        later = dropwhile(lambda name: name != type(self).__name__, classes)
        if "AuthenticationMiddleware" in later and "user" not in options:
            raise ImproperlyConfigured("in MIDDLEWARE, LimitDjango must come after AuthenticationMiddleware")
        for name, value in options.items():
            is_path = isinstance(value, str) and "." in value and all(map(str.isidentifier, value.split(".")))
            options[name] = import_string(value) if is_path else value
        if _needs_djangos_users(options) and apps.is_installed("rest_framework"):
            raise ImproperlyConfigured(f"LimitDjango: {_REST_PROBLEM}")
        self._limited = limit_django(**options)(get_response)
        if iscoroutinefunction(get_response):
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> Any:
        return self._limited(request)


def _needs_djangos_users(options: Mapping[str, Any]) -> bool:
    """Whether policies by user would rely on `request.user`. A limiter of one process counts a request
    without a user by its address instead."""
    return isinstance(options["limiter"], BlockingLimiter) and "user" not in options


def _is_async(view: Callable[..., Any]) -> bool:
    """Whether the view returns a coroutine. The `dispatch` of an async class-based view does, although it is
    a plain `def`."""
    owners = (call.args[0] for call in unwrapped(FunctionCall(view, (), {})) if call.args)
    return iscoroutinefunction(view) or any(getattr(each, "view_is_async", False) for each in owners)


def _logged_in_user(request: HttpRequest) -> Any:
    """Return the user's name or id, or "" if it has neither. An anonymous caller counts by its address."""
    user = getattr(request, "user", None)
    if user is not None and user.is_authenticated:
        return getattr(user, "get_username", str)() or id_of(user)
    return by_address(request)


def _origin_of(request: HttpRequest) -> Origin:
    endpoint = endpoint_of(request.method, request.path, request.path.removesuffix(request.path_info))
    return Origin(endpoint, request.META.get("REMOTE_ADDR"), request.META.get("HTTP_X_FORWARDED_FOR", ""))
