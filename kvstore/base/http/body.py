"""Incremental readers of message bodies (RFC 9112 sections 6 and 7).

A reader is fed the bytes that the connection receives, and consumes only those of its body; the rest belongs
to the next request. A reader's `size` is the length that the sender has announced so far, so that a limit can
be enforced before the bytes arrive.
"""

import re
from typing import Protocol

from kvstore.errors import InvalidArgument

LINE_BYTES_MAX = 8192
"""Maximum length of a chunk's size line with its extensions, and of a trailer field."""
_SLACK_BYTES = 8192

_SIZE_LINE = re.compile(rb"([0-9A-Fa-f]{1,15})(?:;[\t\x20-\x7e\x80-\xff]*)?\r\n")
_FIELD_LINE = re.compile(rb"[0-9A-Za-z!#$%&'*+.^_`|~-]+:[\t\x20-\x7e\x80-\xff]*\r\n")

_SIZE, _CHUNK_END, _TRAILER = range(3)


class Body(Protocol):
    size: int
    is_complete: bool

    @property
    def taken_bytes(self) -> int: ...

    def feed(self, data: bytes, at: int) -> int:
        """Consume bytes from position `at` on, and return the position after them."""
        ...

    def content(self) -> bytes:
        """Return the content that was consumed since the last call."""
        ...


class SizedBody:
    """A body whose length is given by Content-Length."""

    __slots__ = ("_is_kept", "_missing", "_pieces", "is_complete", "size", "taken_bytes")

    def __init__(self, size: int) -> None:
        self._pieces, self._is_kept = [b""], True
        self.taken_bytes = 0
        self._missing = size
        self.size = size
        self.is_complete = size == 0

    def feed(self, data: bytes, at: int) -> int:
        count = min(self._missing, len(data) - at)
        if self._is_kept:
            # Short pieces are merged, or a body that arrives byte by byte would take many times its size.
            if len(self._pieces[-1]) < 4096:
                self._pieces[-1] += data[at : at + count]
            else:
                self._pieces.append(data[at : at + count])
            self.taken_bytes += count
        self._missing -= count
        self.is_complete = self._missing == 0
        return at + count

    def discard(self) -> None:
        """Drop the content so far, and all that follows."""
        self._pieces, self.taken_bytes, self._is_kept = [b""], 0, False

    def content(self) -> bytes:
        pieces, self._pieces, self.taken_bytes = self._pieces, [b""], 0
        return b"".join(pieces)


class ChunkedBody:
    """A body in the chunked transfer coding.

    Chunk extensions and trailer fields are dropped, because a field that follows the body must not affect the
    handling of this request (RFC 9110 6.5.1) or of the next one."""

    __slots__ = ("_awaited", "_is_kept", "_line", "_missing", "_taken", "_wire_bytes", "is_complete", "size")

    def __init__(self) -> None:
        self._taken, self._is_kept = bytearray(), True
        self._missing = 0
        """Bytes of the current chunk that have not arrived yet."""
        self._awaited = _SIZE
        """The kind of line expected next."""
        self._line = b""
        """The start of an incomplete line."""
        self._wire_bytes = 0
        self.size = 0
        self.is_complete = False

    def feed(self, data: bytes, at: int) -> int:
        """Consume bytes from position `at` on, and return the position after them. Raises InvalidArgument if
        the chunks are malformed."""
        began_at = at
        while at < len(data) and not self.is_complete:
            if self._missing:
                piece = data[at : at + self._missing]
                if self._is_kept:
                    self._taken += piece
                self._missing -= len(piece)
                at += len(piece)
                continue
            line_end = data.find(b"\n", at) + 1
            self._line += data[at : line_end or len(data)]
            at = line_end or len(data)
            if len(self._line) > LINE_BYTES_MAX:
                raise _malformed("a chunk's extension or a trailer field is too long")
            if line_end:
                line, self._line = self._line, b""
                self._read(line)
        self._wire_bytes += at - began_at
        if self._wire_bytes > _SLACK_BYTES + 9 * self.size:
            # No honest sender gets here: even one-byte chunks take only six bytes per byte of content.
            raise _malformed("its chunks have far more framing than content")
        return at

    def _read(self, line: bytes) -> None:
        if self._awaited == _SIZE:
            match = _SIZE_LINE.fullmatch(line)
            if match is None:
                raise _malformed("a chunk's size must be a hexadecimal number, with CRLF at the line's end")
            self._missing = int(match[1], 16)
            self.size += self._missing
            self._awaited = _CHUNK_END if self._missing else _TRAILER
        elif self._awaited == _CHUNK_END:
            if line != b"\r\n":
                raise _malformed("a chunk is longer than its size says")
            self._awaited = _SIZE
        elif line == b"\r\n":
            self.is_complete = True
        elif not _FIELD_LINE.fullmatch(line):
            raise _malformed("its trailer has a line that is not a field")

    @property
    def taken_bytes(self) -> int:
        return len(self._taken)

    def content(self) -> bytes:
        taken, self._taken = self._taken, bytearray()
        return bytes(taken)

    def discard(self) -> None:
        self._taken, self._is_kept = bytearray(), False


def _malformed(what: str) -> InvalidArgument:
    return InvalidArgument(f"malformed HTTP request: {what}")
