"""Validates what a route changes in its requests and responses. Each check yields (setting, problem)
pairs."""

import re
from collections.abc import Iterator, Mapping
from typing import Final

from msgspec import UNSET

from kvstore.gateway.backends.heads import HOP_BY_HOP
from kvstore.gateway.settings import HeaderSettings, HostSettings, RouteSettings
from kvstore.gateway.steps.sticky import STICKY
from kvstore.rules.patterns import Pattern

_HOST: Final = re.compile(r"(?:\*\.)?[a-z0-9_-]+(?:\.[a-z0-9_-]+)*|\[[0-9a-f:.]+\]")
_NAME: Final = re.compile(r"[0-9A-Za-z!#$%&'+.^_`|~-]+")
_FRAMING: Final = dict.fromkeys(
    (*HOP_BY_HOP, "content-length", "content-encoding", "expect", "sec-websocket-.*"),
    "it says how the message is transferred",
)
_KEPT_IN_REQUESTS: Final = {
    **_FRAMING,
    "host": "it is the backend's name, or with preserve_host the caller's Host",
    **dict.fromkeys(
        ("x-passport", "x-proxy-state", "x-forwarded-.*", "forwarded", "x-real-ip"),
        "backends rely on it to know the caller",
    ),
    **dict.fromkeys(("x-request-id", "traceparent", "tracestate", "via"), "the gateway sets it"),
}
"""The request headers that a route must not change. Maps a regular expression for the name to the reason."""
_KEPT_IN_RESPONSES: Final = _FRAMING | dict.fromkeys(
    ("x-request-id", "date", "ratelimit", "ratelimit-policy", "idempotency-replayed"), "the gateway sets it"
)
_KEPT_WITH_CORS: Final = _KEPT_IN_RESPONSES | {"access-control-(allow-.*|max-age)": "cors sets it"}


def wrong_in_route(where: str, route: RouteSettings, has_cors: bool) -> Iterator[tuple[str, str]]:
    """Yield the route's wrong settings. The caller must already have validated `route.match`."""
    yield from wrong_in_host(where, route)
    if (prefix := route.strip_prefix) is not UNSET:
        start = Pattern(route.match).path.removesuffix("/*") + "/"
        if not prefix.strip("/") or not start.startswith(prefix.removesuffix("/") + "/"):
            expected = f'expected the first segments of {route.match!r}, like "/api" for "/api/*"'
            yield f"{where}.strip_prefix", f"{expected}, found {prefix!r}"
    elif route.redirect_to_slash:
        yield f"{where}.redirect_to_slash", "expected strip_prefix, which is the path to redirect"
    if route.sticky is not UNSET and not STICKY.fullmatch(route.sticky):
        yield (
            f"{where}.sticky",
            f"expected cookie, ip, user, header:NAME or query:NAME, found {route.sticky!r}",
        )
    yield from _wrong_in_headers(f"{where}.request_headers", route.request_headers, _KEPT_IN_REQUESTS)
    kept = _KEPT_WITH_CORS if has_cors else _KEPT_IN_RESPONSES
    yield from _wrong_in_headers(f"{where}.response_headers", route.response_headers, kept)


def wrong_in_host(where: str, place: HostSettings) -> Iterator[tuple[str, str]]:
    if place.host is not UNSET and not _HOST.fullmatch(place.host_name):
        expected = 'expected a name like "api.example" or "*.example", in ASCII and without a port'
        yield f"{where}.host", f"{expected}, found {place.host!r}"


def _wrong_in_headers(
    where: str, edit: HeaderSettings | None, kept: Mapping[str, str]
) -> Iterator[tuple[str, str]]:
    if edit is None:
        return
    seen = set()
    for name in (*edit.set, *edit.remove):
        if not _NAME.fullmatch(name):
            yield where, f'expected the name of a header, like "X-Team", found {name!r}'
        if name.lower() in seen:
            yield where, f"expected each header once, found {name!r} again; set replaces a header by itself"
        seen.add(name.lower())
        for form, reason in kept.items():
            # Many servers read `X_Passport` as `X-Passport`.
            if re.fullmatch(form, name.lower().replace("_", "-")):
                yield where, f"{name} cannot be set or removed: {reason}"
    for name, value in edit.set.items():
        if not (value.isascii() and value.isprintable()):
            yield f"{where}.set.{name}", "expected one line of printable ASCII"
        if "${" in value:
            yield f"{where}.set.{name}", "${...} is not expanded: write the value itself"
