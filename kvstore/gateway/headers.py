"""Filters the headers of requests and responses on their way through the gateway (RFC 9110 7.6).

Hop-by-hop headers are dropped, and so is every header named in `Connection`. Headers that the gateway sets
itself are dropped from requests, so that callers cannot forge them.
"""

from collections.abc import Callable
from typing import Final

from multidict import istr

from kvstore.base.http.messages import Headers
from kvstore.gateway.backends.heads import HOP_BY_HOP, NO_BODY, AnswerHead
from kvstore.gateway.problems import Loop

_DROPPED_FROM_REQUESTS: Final = HOP_BY_HOP | {
    "host",
    "content-length",
    "expect",
    "http2-settings",
    "via",
    # The gateway sets or replaces these headers.
    "forwarded",
    "traceparent",
    "tracestate",
    "x-passport",
    "x-proxy-state",
    "x-real-ip",
    "x-request-id",
    # These headers would make a backend use another method or path than the gateway authorized.
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-original-url",
    "x-rewrite-url",
    # CGI turns this header into HTTP_PROXY, which redirects the outgoing requests of many programs.
    "proxy",
}
_CONNECTION: Final = istr("Connection")
_VIA: Final = istr("Via")


def request_fields(headers: Headers, dropped: frozenset[str], via: str) -> str:
    """The caller's header lines to forward, plus Via. `dropped` has further names to leave out, in lower
    case.

    Raises: Loop, if the request's Via header already contains `via`."""
    named = headers.get(_CONNECTION)
    if named is not None:
        dropped = dropped | _named_in(headers.getall("Connection"))
    lines = []
    for name, value in headers.items():
        plain = name.lower()
        # Drop names with an underscore too: many servers read `X_Passport` as `X-Passport`.
        if (
            plain in _DROPPED_FROM_REQUESTS
            or plain in dropped
            or "_" in plain
            or (plain[0] == "x" and plain.startswith("x-forwarded-"))
        ):
            continue
        lines.append(f"{name}: {value}\r\n")
    passed = headers.get(_VIA)
    if passed is None:
        lines.append(f"Via: 1.1 {via}\r\n")
        return "".join(lines)
    passed = ", ".join(headers.getall("Via"))
    if any(each.split()[1:2] == [via] for each in passed.split(",")):
        raise Loop("the request has been through this gateway before: a backend's URL leads back to it")
    lines.append(f"Via: {passed}, 1.1 {via}\r\n")
    return "".join(lines)


def _named_in(lines: list[str]) -> frozenset[str]:
    return frozenset(each.strip().lower() for each in ",".join(lines).split(","))


def answer_head(
    head: AnswerHead, own: bytes, date_line: Callable[[], bytes], length: int | None, *, is_to_head: bool
) -> tuple[bytes, bool]:
    """The response head to send to the caller, and whether that head determines the length of the body.

    `own` has the gateway's header lines. `date_line` is called if the backend sent no Date. `length` is the
    size of the body if the complete body has arrived."""
    date = b"" if head.is_dated else date_line()
    is_bodiless = is_to_head or head.code in NO_BODY
    if is_bodiless:
        # Keep the backend's Content-Length, which here describes the body that a GET would get.
        length = head.length if head.code != 204 else None
    elif length is None:
        length = head.length
    length_line = b"" if length is None else b"Content-Length: %d\r\n" % length
    complete = b"".join((head.status_line, head.lines, date, own, length_line))
    return complete, is_bodiless or length is not None
