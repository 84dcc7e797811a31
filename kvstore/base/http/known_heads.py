"""A cache of parsed header fields. A request head (request line and header fields) that differs from an
earlier head only in method and target skips the parser.

Most programs send the same header fields with every request, and parsing them is a sixth of the cost of a
GET. The cache handles only simple request lines, and only fields that the parser has accepted byte for byte.
"""

import re
from typing import Any

import msgspec

from kvstore.base.http.messages import Headers
from kvstore.base.http.parser import Head, HttpVersion11

HEAD_BYTES_MAX = 1024
COUNT_MAX = 256

_PLAIN_LINE = re.compile(rb"(GET|PUT|POST|DELETE) (/[-A-Za-z0-9._~%/:=&?,+@]*) HTTP/1\.1\r\n")


class _PlainHead(msgspec.Struct, gc=False):
    """The attributes of a `Head` that a connection uses."""

    method: str
    path: str
    headers: Headers
    version: Any = HttpVersion11
    should_close: bool = False
    upgrade: bool = False


class KnownHeads:
    """The cache, shared by all connections of a server. Heads longer than `line_bytes_max`, the parser's
    limit for a target, bypass the cache so that the parser enforces that limit."""

    def __init__(self, line_bytes_max: int) -> None:
        self._bytes_max = min(HEAD_BYTES_MAX, line_bytes_max)
        self._fields: dict[bytes, Headers] = {}

    def parse(self, parser: Any, piece: bytes) -> Head | None:
        """Parse `piece`, which starts a head and does not go beyond its end. Return None if it is incomplete.

        Raises: the parser's errors."""
        line = _PLAIN_LINE.match(piece) if len(piece) <= self._bytes_max else None
        if line is None:
            return feed(parser, piece)
        fields = piece[line.end() :]
        headers = self._fields.get(fields)
        if headers is not None:
            return _PlainHead(line[1].decode(), line[2].decode(), headers)  # type: ignore[return-value]
        head = feed(parser, piece)
        if head is not None and not (head.should_close or head.upgrade):
            if len(self._fields) >= COUNT_MAX:
                self._fields.clear()
            self._fields[fields] = head.headers
        return head


def feed(parser: Any, piece: bytes) -> Head | None:
    """Give the parser a piece of a head. Returns the head if that was its last piece."""
    heads = parser.feed_data(piece)[0]
    return heads[0][0] if heads else None
