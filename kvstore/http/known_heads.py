"""Spares the parser the heads that differ from an earlier one in their method and target only.

Most programs send the same header fields with every request, and parsing them is a sixth of what a get costs.
Only a plain request line is read here, and only fields that the parser has accepted byte for byte.
"""

from __future__ import annotations

import re
from typing import Any

import msgspec

from kvstore.http.messages import Headers
from kvstore.http.parser import Head, HttpVersion11

HEAD_BYTES_MAX = 1024
COUNT_MAX = 256

_PLAIN_LINE = re.compile(rb"(GET|PUT|POST|DELETE) (/[-A-Za-z0-9._~%/:=&?,+@]*) HTTP/1\.1\r\n")


class _PlainHead(msgspec.Struct, gc=False):
    """What a connection reads of a `Head`."""

    method: str
    path: str
    headers: Headers
    version: Any = HttpVersion11
    should_close: bool = False
    upgrade: bool = False


class KnownHeads:
    """One for all connections of a server. `line_bytes_max` is the parser's limit for a target."""

    def __init__(self, line_bytes_max: int) -> None:
        self._bytes_max = min(HEAD_BYTES_MAX, line_bytes_max)
        self._fields: dict[bytes, Headers] = {}

    def parse(self, parser: Any, piece: bytes) -> Head | None:
        """Read `piece`, which begins a head and does not go beyond its end. None: the end is yet to come.

        Raises: what the parser raises.
        """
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
