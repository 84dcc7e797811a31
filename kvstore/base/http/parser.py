"""Wraps aiohttp's request parsers, which are not documented API.

The server uses the parser only for heads (request line and header fields), and `body.py` for bodies. When
aiohttp (3.14.5) parses bodies too, it does not report where they end, and turns the last trailer field into a
header of the next request. `check` tests the parser before a node listens, so that an incompatible version
fails at start, not on a request.
"""

import re
from typing import Any, Final

import aiohttp
from aiohttp.http import (
    HttpProcessingError,
    HttpRequestParser,
    HttpVersion10,
    HttpVersion11,
    RawRequestMessage,
)
from aiohttp.http_exceptions import BadHttpMessage, BadHttpMethod, LineTooLong
from aiohttp.http_parser import HttpRequestParserPy

from kvstore.base.http.refusals import target_too_large
from kvstore.errors import Fatal, HeadersTooLarge, InvalidArgument, KvError, MethodNotAllowed

__all__ = [
    "Head",
    "HttpProcessingError",
    "HttpVersion10",
    "HttpVersion11",
    "check",
    "parse_error",
    "request_parser",
]

type Head = RawRequestMessage

VERSIONS: Final = "3.14"
"""The aiohttp versions that the tests have passed with."""

_BODY_BYTES_MAX = 2**30
"""The buffer limit that the parser requires. It is never reached, because the parser gets no bodies."""
_TOKEN = frozenset(b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789!#$%&'*+-.^_`|~")


_HEADS = (
    b"PUT /a%2Fb HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\nUpgrade: h2c\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
)


class _NoFlowControl:
    """A stub for the protocol object that the parser would ask to pause reading."""

    def pause_reading(self) -> None: ...

    def resume_reading(self, resume_parser: bool = True) -> None: ...


_NO_FLOW_CONTROL: Any = _NoFlowControl()
_NO_LOOP: Any = None


class _PythonParser(HttpRequestParserPy):
    """aiohttp's pure-Python fallback parser, adjusted to behave like its C extension."""

    _VERSIONS: Final = {version: version for version in (HttpVersion10, HttpVersion11)}
    _METHODS: Final = frozenset(
        b"ACL BIND CHECKOUT CONNECT COPY DELETE GET HEAD LINK LOCK M-SEARCH MERGE MKACTIVITY MKCALENDAR "
        b"MKCOL MOVE NOTIFY OPTIONS PATCH POST PROPFIND PROPPATCH PURGE PUT QUERY REBIND REPORT SEARCH "
        b"SOURCE SUBSCRIBE TRACE UNBIND UNLINK UNLOCK UNSUBSCRIBE".split()
    )

    def feed_data(self, data: bytes, *arguments: Any, **named: Any) -> Any:
        if not (self._lines or self._tail or re.match(rb"[\r\n]*(?:[!-~]|$)", data)):
            # Reject at once: the sender of a TLS handshake, for example, would never send a line end.
            raise BadHttpMessage("Invalid method encountered")
        parsed = super().feed_data(data, *arguments, **named)
        if b"\n" in self._tail:  # aiohttp 3.14.0 would wait for a CRLF
            raise BadHttpMessage("Bad line ending, expected CRLF")
        return parsed

    def parse_message(self, lines: list[bytes]) -> Head:
        head = super().parse_message(lines)
        if lines[0].partition(b" ")[0] not in self._METHODS:
            raise BadHttpMethod(head.method)
        if re.search(rb"[\x00-\x1f\x7f]", lines[0]):  # aiohttp 3.14.0 accepts control characters
            raise BadHttpMessage("Invalid character in the request line")
        if len(head.headers.get("Content-Length", "").lstrip("0")) > 19:
            raise BadHttpMessage("Content-Length overflow")
        # `Connection` compares HTTP versions with `is`, for speed, so use the shared version objects.
        version = self._VERSIONS.get(head.version, head.version)
        return head._replace(version=version, upgrade=head.upgrade or head.method == "CONNECT")


def check() -> None:
    """Test the parser. Raises: Fatal, if this version of aiohttp parses differently than expected."""
    try:
        parser = request_parser(1024, 512, 10)
        put, get = (parser.feed_data(head)[0][0][0] for head in _HEADS)
        is_known = (
            (put.method, put.path, put.headers.get("transfer-encoding")) == ("PUT", "/a%2Fb", "chunked")
            and (get.method, get.should_close, get.upgrade) == ("GET", False, False)
            and get.version is HttpVersion11
            and len(get.headers) == 1
        )
    except Exception:  # noqa: BLE001 - whatever another version raises
        is_known = False
    if not is_known:
        raise Fatal(
            f"aiohttp {aiohttp.__version__} reads requests differently from what this node expects; "
            f"it works with aiohttp {VERSIONS}"
        )


def request_parser(target_bytes_max: int, field_bytes_max: int, headers_max: int) -> Any:
    """Return a parser whose `feed_data(piece)[0]` is a list of `(Head, payload)`. Never feed it beyond the
    end of a head: it would parse the body as the next head."""
    kind = _PythonParser if HttpRequestParser is HttpRequestParserPy else HttpRequestParser
    return kind(
        _NO_FLOW_CONTROL,
        _NO_LOOP,
        _BODY_BYTES_MAX,
        max_line_size=target_bytes_max,
        max_field_size=field_bytes_max,
        max_headers=headers_max,
        response_with_body=False,
        auto_decompress=False,
    )


def parse_error(error: Exception, data: bytes, target_bytes_max: int) -> KvError:
    """Translate a parser's exception into an API error. Never echoes the peer's bytes."""
    if isinstance(error, LineTooLong):
        if error.args[1] == target_bytes_max:
            return target_too_large(target_bytes_max)
        return HeadersTooLarge("a header field is longer than field_bytes_max", limit="field_bytes_max")
    text = str(error.args[0]) if error.args else ""
    if text.startswith("Too many headers"):
        return HeadersTooLarge("the request has more than headers_max header fields", limit="headers_max")
    if isinstance(error, BadHttpMethod):
        method = data.partition(b" ")[0]
        if (
            method
            and len(method) <= 32
            and _TOKEN.issuperset(method)
            and b" HTTP/1." in data.partition(b"\n")[0]
        ):
            return MethodNotAllowed(
                "this method is not known here", allow="GET, HEAD, PUT, POST, DELETE, OPTIONS"
            )
    reason = text.partition("\n")[0].partition("b'")[0].partition("'")[0].strip(" :")[:80]
    printable = "".join(each for each in reason if each.isascii() and each.isprintable())
    return InvalidArgument(f"malformed HTTP request: {printable or 'cannot be parsed'}")
