"""The API errors for requests that the HTTP server cannot or will not read."""

from kvstore.base.http.messages import Headers
from kvstore.errors import HeadersTooLarge, InvalidArgument, KvError, TooLarge, Unsupported, UnsupportedMedia


class ExpectationFailed(InvalidArgument):
    http_status, title = 417, "Expectation failed"


class UnknownVersion(InvalidArgument):
    http_status, title = 505, "HTTP version not supported"


def tls_expected() -> KvError:
    return InvalidArgument("this port speaks TLS, and this request came in plain: use https://")


def headers_too_large(allowed: int) -> KvError:
    return HeadersTooLarge(
        f"the request's header has more than header_bytes_max = {allowed} bytes",
        limit="header_bytes_max",
        max=allowed,
    )


def target_too_large(allowed: int) -> KvError:
    """Return the error for a request target that is too long. Its status is 413 rather than 414, because a
    long target means a long key, and the API answers that with 413."""
    return TooLarge(
        f"the request target has more than target_bytes_max = {allowed} bytes",
        limit="target_bytes_max",
        max=allowed,
    )


def body_too_large(name: str, allowed: int, size: int) -> KvError:
    return TooLarge(
        f"the body has at least {size} bytes, {name} is {allowed}", limit=name, max=allowed, size=size
    )


def check_codings(headers: Headers, *, is_http_1_0: bool) -> None:
    """Refuse an encoded body, such as gzip: it would be stored encoded, and readers would not know.

    Raises: InvalidArgument, Unsupported, UnsupportedMedia."""
    check_transfer_codings(headers, is_http_1_0=is_http_1_0)
    if any(coding != "identity" for coding in _codings(headers, "Content-Encoding")):
        raise UnsupportedMedia(
            "bodies with a Content-Encoding are not understood here: send the body as it is",
            accept_encoding="identity",
        )


def check_transfer_codings(headers: Headers, *, is_http_1_0: bool) -> None:
    """Refuse a body whose end cannot be determined. Raises: InvalidArgument, Unsupported."""
    if "Transfer-Encoding" in headers:
        *others, last = _codings(headers, "Transfer-Encoding") or [""]
        if is_http_1_0:
            raise InvalidArgument("malformed HTTP request: HTTP/1.0 has no Transfer-Encoding")
        if last != "chunked" or "chunked" in others:
            raise InvalidArgument("malformed HTTP request: the last Transfer-Encoding must be chunked, once")
        if others:
            raise Unsupported("the only Transfer-Encoding understood here is chunked")


def _codings(headers: Headers, name: str) -> list[str]:
    listed = ",".join(headers.getall(name, ())).lower().split(",")
    return [coding.strip() for coding in listed if coding.strip()]
