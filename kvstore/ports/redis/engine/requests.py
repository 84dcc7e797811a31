"""Parses what Redis' clients send: arrays of bulk strings, and inline commands.

The result does not depend on how the bytes are cut into pieces. Memory is used only for bytes that have
arrived, never for a length that was announced.
"""

import re
from typing import Final, NamedTuple

LINE_BYTES_MAX: Final = 65_536
"""The longest inline command, and the longest line that announces a length."""
ARGUMENTS_MAX: Final = (1 << 31) - 1
BULK_BYTES_MAX: Final = 512 << 20
"""As in Redis, a larger argument count or length is a protocol error. `Parser`'s own limit is far lower."""
UNTRUSTED_ARGUMENTS_MAX: Final = 10
UNTRUSTED_BULK_BYTES_MAX: Final = 16_384
ARGUMENT_BYTES: Final = 16
"""Each argument counts this many extra bytes, so that the byte limit also limits the argument count."""
OBJECT_BYTES: Final = 48
"""About what a parsed argument takes in memory besides its content."""

_STAR: Final = ord("*")
_COUNTS: Final = {b"*%d" % count: count for count in range(1, UNTRUSTED_ARGUMENTS_MAX + 1)}
_LENGTHS: Final = {b"$%d" % length: length for length in range(1025)}
"""Lookup tables for the most common count and length lines, which saves parsing them."""
_SHORT_BYTES: Final = 1024
"""A command up to this size is split into its lines in one step."""
_NUMBER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_EMPTY_REQUESTS: Final = re.compile(rb"(?:[^\S\n]{0,1024}+\n|\*(?:0|-[1-9][0-9]{0,17})\r\n)*+")
"""Matches a run of empty requests. Skipping them one by one in Python would stall the event loop."""
_WORD: Final = re.compile(
    rb"""([^ \t\r\n"']*+)(?:"((?:[^"\\]|\\.)*+)"(?=\s|\Z)|'((?:\\'|[^'])*+)'(?=\s|\Z)|(?!["']))\s*""",
    re.DOTALL,
)
"""Matches one word of an inline command, which may end with a quoted part."""
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9A-Fa-f]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class ProtocolError(Exception):
    """The input is malformed and cannot be read further. The argument is Redis' message for the fault."""


class Oversized(NamedTuple):
    """A command that exceeded the size limit. It was read and discarded, so the connection stays usable."""

    byte_count: int


def short_command(piece: bytes) -> list[bytes] | None:
    """Parses one whole, short command quickly, by splitting it at line breaks. Returns None for any other
    input, or if a word contains a line break."""
    if len(piece) > _SHORT_BYTES:
        return None
    lines = piece.split(b"\r\n")
    if _COUNTS.get(lines[0], -1) * 2 + 2 != len(lines) or lines.pop():
        return None
    words, at = lines[2::2], 1
    for word in words:
        if _LENGTHS.get(lines[at]) != len(word):
            return None
        at += 2
    return words


class Parser:
    """An incremental parser. After each `feed`, call `take` until it returns None or no input is left."""

    __slots__ = (
        "_arguments",
        "_at",
        "_buffer",
        "_bytes_max",
        "_length",
        "missing_bytes",
        "_missing_count",
        "_pieces",
        "command_bytes",
        "first_word",
    )

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = b""
        self._at = 0
        self._arguments: list[bytes] = []
        self._missing_count = 0
        """The number of arguments of the current command that have not arrived yet."""
        self._length = 0
        self.missing_bytes = 0
        self._pieces = bytearray()
        """The bytes received so far of an incomplete argument. Its full size is `_length`, and
        `missing_bytes` are still to come."""
        self.command_bytes = 0
        """The size of the command that `take` has returned or is reading."""
        self.first_word = b""
        """The beginning of that command's name. It is only sure to be set if the command is oversized."""

    @property
    def is_inside_command(self) -> bool:
        """Whether part of a command remains buffered after `take`."""
        return self._missing_count > 0 or self._at < len(self._buffer)

    @property
    def is_inside_array(self) -> bool:
        """Whether `command_bytes` belongs to an incomplete command."""
        return self._missing_count > 0

    @property
    def is_kept(self) -> bool:
        """False if the current command is too large, so that its bytes are discarded as they arrive."""
        return self.command_bytes <= self._bytes_max

    @property
    def held_bytes(self) -> int:
        """The bytes of input that are buffered and that `take` has not returned yet."""
        unread = len(self._buffer) - self._at
        if not self._missing_count or self.command_bytes > self._bytes_max:
            return unread
        return unread + self.command_bytes - self.missing_bytes

    @property
    def object_bytes(self) -> int:
        """The memory that the arguments parsed so far take besides `held_bytes`."""
        return OBJECT_BYTES * len(self._arguments)

    @property
    def expected_bytes(self) -> int:
        """The least memory that the incomplete command will take, by the number of its arguments."""
        missing_count = min(self._missing_count, self._bytes_max // ARGUMENT_BYTES)
        return self.command_bytes + self.object_bytes + (OBJECT_BYTES + ARGUMENT_BYTES) * missing_count

    def limit(self, bytes_max: int) -> None:
        """Changes the size limit. If the current command exceeds it, that is discarded, and the limit must
        stay until `take` has returned the command as `Oversized`."""
        self._bytes_max = bytes_max
        if self._missing_count and not self.is_kept:
            self._arguments, self._pieces = [], bytearray()

    def feed(self, piece: bytes) -> None:
        self._buffer, self._at = self._buffer[self._at :] + piece, 0
        if not self.missing_bytes:
            return
        self._at = min(self.missing_bytes, len(piece))
        self.missing_bytes -= self._at
        if self.command_bytes <= self._bytes_max:
            self._pieces += memoryview(piece)[: self._at]
        if not self.missing_bytes:
            # An oversized argument is stored empty, so that `take` still sees that a command has begun.
            self._arguments.append(bytes(memoryview(self._pieces)[: self._length]))
            self._pieces = bytearray()
            self._missing_count -= 1

    def take(self, is_trusted: bool = True) -> list[bytes] | Oversized | None:
        """Returns the next command, or None if it is incomplete. A client that has not authenticated is not
        trusted, and has tighter limits. Raises `ProtocolError` if the input is malformed."""
        buffer, start = self._buffer, self._at
        end = buffer.find(b"\n*", start, start + _SHORT_BYTES) + 1 or len(buffer)
        if self._missing_count or self._arguments or end - start > _SHORT_BYTES:
            return self._take_by_line(is_trusted)
        if (words := short_command(buffer[start:end])) is None:
            return self._take_by_line(is_trusted)
        size = len(b"".join(words)) + ARGUMENT_BYTES * len(words)
        self._at, self.command_bytes = end, size
        if end == len(buffer):
            self._buffer, self._at = b"", 0
        if size <= self._bytes_max:
            return words
        self.first_word = words[0]
        return Oversized(size)

    def _take_by_line(self, is_trusted: bool) -> list[bytes] | Oversized | None:
        buffer, at = self._buffer, self._at
        arguments, missing, size = self._arguments, self._missing_count, self.command_bytes
        end, bytes_max = len(buffer), self._bytes_max
        while not missing and not arguments:
            if at == end:
                self._buffer, self._at = b"", 0
                return None
            is_array = buffer[at] == _STAR
            line_end = buffer.find(b"\r\n" if is_array else b"\n", at, at + LINE_BYTES_MAX)
            if line_end < 0:
                self._await_line(at, "mbulk count string" if is_array else "inline request")
                return None
            line, self.first_word = buffer[at:line_end], b""
            if is_array:
                at, size = line_end + 2, 0
                missing = _COUNTS.get(line) or _count_of(line, is_trusted)
            else:
                at = line_end + 1
                arguments += _words_of(line)
                size = sum(map(len, arguments)) + ARGUMENT_BYTES * len(arguments)
            if not missing and not arguments and (empty := _EMPTY_REQUESTS.match(buffer, at)):
                at = empty.end()
        while missing and not self.missing_bytes:
            line_end = buffer.find(b"\r\n", at, at + LINE_BYTES_MAX)
            if line_end < 0:
                break
            length = _LENGTHS.get(buffer[at:line_end])
            if length is None:
                length = _length_of(buffer[at : line_end + 1], is_trusted)
            size += length + ARGUMENT_BYTES
            start = line_end + 2
            at = start + length + 2
            if at > end:
                self._length, self.missing_bytes, at = length, at - end, end
                if size <= bytes_max:
                    self._pieces += memoryview(buffer)[start:]
            else:
                missing -= 1
                arguments.append(buffer[start : at - 2])
        self._missing_count, self.command_bytes = missing, size
        if arguments and not self.first_word:
            self.first_word = arguments[0][:_SHORT_BYTES]
        if missing:
            if size > bytes_max:
                arguments.clear()
            self._await_line(at, "bulk count string")
            return None
        self._buffer, self._at = (b"", 0) if at == end else (buffer, at)
        self._arguments = []
        return arguments if size <= bytes_max else Oversized(size)

    def _await_line(self, at: int, what: str) -> None:
        if len(self._buffer) - at >= LINE_BYTES_MAX:
            raise ProtocolError(f"too big {what}")
        self._buffer, self._at = self._buffer[at:], 0


def _count_of(line: bytes, is_trusted: bool) -> int:
    if not _NUMBER.fullmatch(line, 1) or not -(1 << 63) <= (count := int(line[1:])) <= ARGUMENTS_MAX:
        raise ProtocolError("invalid multibulk length")
    if count > UNTRUSTED_ARGUMENTS_MAX and not is_trusted:
        raise ProtocolError("unauthenticated multibulk length")
    return max(count, 0)


def _length_of(line: bytes, is_trusted: bool) -> int:
    """Parses a `$length` line. `line` includes its carriage return."""
    if line[:1] != b"$":
        shown = chr(line[0]) if 32 <= line[0] < 127 else " "
        raise ProtocolError(f"expected '$', got '{shown}'")
    if not _NUMBER.fullmatch(line[1:-1]) or not 0 <= (length := int(line[1:])) <= BULK_BYTES_MAX:
        raise ProtocolError("invalid bulk length")
    if length > UNTRUSTED_BULK_BYTES_MAX and not is_trusted:
        raise ProtocolError("unauthenticated bulk length")
    return length


def _words_of(line: bytes) -> list[bytes]:
    line = line.lstrip()
    words, at = [], 0
    while at < len(line):
        word = _WORD.match(line, at)
        if word is None:
            raise ProtocolError("unbalanced quotes in request")
        bare, in_double, in_single = word.groups(b"")
        words.append(bare + _ESCAPE.sub(_unescaped, in_double) + in_single.replace(b"\\'", b"'"))
        at = word.end()
    return words


def _unescaped(escape: re.Match[bytes]) -> bytes:
    return bytes((int(escape[1], 16),)) if escape[1] else _ESCAPED.get(escape[2], escape[2])
