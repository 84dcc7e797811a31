"""Which header fields pass, in both directions (RFC 9110 7.6). Pure.

What is between two neighbours only stays there, and so does whatever a `Connection` field names. What the
gateway vouches for cannot come from the caller.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from multidict import istr

from kvstore.gateway.backends.heads import BETWEEN_NEIGHBOURS, AnswerHead
from kvstore.gateway.problems import Loop
from kvstore.http.messages import Headers

_FROM_CALLERS: Final = BETWEEN_NEIGHBOURS | {
    "host",
    "content-length",
    "expect",
    "http2-settings",
    "via",
    # Said by the gateway.
    "forwarded",
    "traceparent",
    "tracestate",
    "x-passport",
    "x-proxy-state",
    "x-real-ip",
    "x-request-id",
    # Another method or path than the one that was judged.
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-original-url",
    "x-rewrite-url",
    # CGI makes HTTP_PROXY of it, by which many programs choose where their own requests go.
    "proxy",
}
_CONNECTION: Final = istr("Connection")
_VIA: Final = istr("Via")
NO_BODY: Final = frozenset({204, 304})


def request_fields(headers: Headers, dropped: frozenset[str], via: str) -> str:
    """The caller's fields as they go on, and Via. `dropped` are more names, in lower case.

    Raises: Loop, if `via` is among those the request came through.
    """
    named = headers.get(_CONNECTION)
    if named is not None:
        dropped = dropped | _named_in(headers.getall("Connection"))
    lines = []
    for name, value in headers.items():
        plain = name.lower()
        # Many servers read `X_Passport` as `X-Passport`.
        if (
            plain in _FROM_CALLERS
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
    """Status line and fields of a backend's answer as they go to the caller, and whether its length is told.

    `own` are lines of the gateway, `date_line` makes one if the backend gave none, `length` is that of the
    body if all of it is here.
    """
    date = b"" if head.is_dated else date_line()
    is_bodiless = is_to_head or head.code in NO_BODY
    if is_bodiless:
        # What the answer to a GET would have had, if the backend says so.
        length = head.length if head.code != 204 else None
    elif length is None:
        length = head.length
    length_line = b"" if length is None else b"Content-Length: %d\r\n" % length
    whole = b"".join((head.status_line, head.lines, date, own, length_line))
    return whole, is_bodiless or length is not None
