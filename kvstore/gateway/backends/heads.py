"""Parses the head of a backend's response: how its body is delimited, and which headers to forward.

One strict regular expression defines a valid head (RFC 9112 4 and 5). It rejects bare line feeds, folded
lines and control characters, some of which aiohttp's parser accepts.
"""

import re
from functools import lru_cache
from typing import Final

import msgspec

from kvstore.errors import InvalidArgument

_TEXT: Final = rb"[\t\x20-\x7e\x80-\xff]*+"
_HEAD: Final = re.compile(
    rb"HTTP/1\.([01]) ([1-9][0-9]{2}(?: " + _TEXT + rb")?)\r\n"
    rb"((?:[0-9A-Za-z!#$%&'*+.^_`|~-]++:" + _TEXT + rb"\r\n)*+)\r\n"
)

HOP_BY_HOP: Final = frozenset(
    {"connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"}
    | {"proxy-connection", "proxy-authenticate", "proxy-authorization"}
)
"""Headers that apply to one connection only, and are never forwarded (RFC 9110 7.6.1)."""
NO_BODY: Final = frozenset({204, 304})
_NOT_FORWARDED: Final = frozenset(each.encode() for each in HOP_BY_HOP) | {b"content-length", b"x-request-id"}
_USUAL_OPTIONS: Final = frozenset({b"", b"close", b"keep-alive"})
_PASSES: Final = b""
_DATE: Final = b"date"
_KINDS: Final[dict[bytes, bytes]] = {}
"""Caches `_kind_of` by header name, because backends send the same names again and again."""
_KINDS_MAX: Final = 1000
_CACHED_BYTES: Final = 1024


class AnswerHead(msgspec.Struct, frozen=True, gc=False):
    code: int
    end: int
    """The offset just after the head, in the parsed bytes."""
    status_line: bytes
    lines: bytes
    """The header lines to forward, each ending in CRLF."""
    length: int | None
    """The value of Content-Length, if there is one."""
    is_chunked: bool
    is_last: bool
    """Whether the backend closes the connection after this response."""
    is_dated: bool


def read_head(data: bytes) -> AnswerHead | None:
    """Parse the head at the start of `data`, or return None if it is incomplete. Raises: InvalidArgument."""
    end = data.find(b"\r\n\r\n", 0, _CACHED_BYTES)
    return _parse(data) if end < 0 else _parse_cached(data[: end + 4])


def _parse(data: bytes) -> AnswerHead | None:
    match = _HEAD.match(data)
    if match is None:
        if b"\n\r\n" in data or b"\n\n" in data or not b"HTTP/1.".startswith(data[:7]):
            raise InvalidArgument("it is not HTTP/1.1")
        return None
    minor, status, block = match.groups()
    kept, length, codings, options = [], None, b"", b""
    is_dated = False
    for line in block.split(b"\r\n")[:-1]:
        name, _, value = line.partition(b":")
        kind = _KINDS.get(name)
        if kind is None:
            kind = _kind_of(name)
        if kind is _PASSES:
            kept.append(line)
        elif kind == _DATE:
            is_dated = True
            kept.append(line)
        elif kind == b"content-length":
            length = _checked_length(value.strip(), length)
        elif kind == b"connection":
            if value != b" keep-alive" or minor == b"0":
                options += b"," + value.lower()
        elif kind == b"transfer-encoding":
            codings += b"," + value.lower()
    is_last = minor == b"0"
    if options:
        named = {each.strip() for each in options.split(b",")}
        is_last = b"close" in named or (is_last and b"keep-alive" not in named)
        if not named <= _USUAL_OPTIONS:
            kept = [line for line in kept if line.partition(b":")[0].lower() not in named]
    if codings and (codings.strip(b", \t") != b"chunked" or length is not None or minor == b"0"):
        raise InvalidArgument("its Transfer-Encoding is unsupported or conflicts with its other headers")
    status_line = b"HTTP/1.1 %b\r\n" % (status if len(status) > 3 else status + b" ")
    return AnswerHead(
        int(status[:3]),
        match.end(),
        status_line,
        b"\r\n".join((*kept, b"")),
        length,
        bool(codings),
        is_last,
        is_dated,
    )


_parse_cached: Final = lru_cache(256)(_parse)
"""Within one second, the heads of a busy backend often differ only in their length."""


def _kind_of(name: bytes) -> bytes:
    plain = name.lower()
    kind = plain if plain in _NOT_FORWARDED or plain == _DATE else _PASSES
    if len(_KINDS) < _KINDS_MAX:
        _KINDS[name] = kind
    return kind


def _checked_length(value: bytes, earlier: int | None) -> int:
    if not value.isdigit() or len(value) > 18 or (earlier is not None and earlier != int(value)):
        raise InvalidArgument("its Content-Length is invalid")
    return int(value)
