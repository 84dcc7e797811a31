"""Reads the input of `kvctl import`, in whichever encoding and layout jq or PowerShell has left it."""

import codecs
import json
import re
from collections.abc import Iterator
from io import BufferedReader, RawIOBase
from typing import IO, Any, Final

from kvstore.base.encoding.bodies import json_number
from kvstore.cli.failures import Failure
from kvstore.errors import InvalidArgument

BYTES_MAX: Final = 4 << 30
"""Input other than JSON lines is held in memory."""
_PIECE_BYTES: Final = 1 << 16
_BLANK_LINES: Final = 1000
_ARRAY_OR_INDENTED: Final = re.compile(rb'\s*+(\[\s*+[{\]]|\{([^\n]*,)?[ \t\r]*+\n\s*+")')
_SPACE: Final = re.compile(r"[\s\ufeff]*")
"""Files that were joined may each have a byte order mark."""


def as_utf_8(head: bytes, rest: IO[bytes]) -> IO[bytes]:
    """Returns the whole input. `head`, its first four bytes or more, decides the encoding."""
    return BufferedReader(_Transcoder(head, rest), _PIECE_BYTES)


class _Transcoder(RawIOBase):
    """It passes on bad UTF-8 and lone surrogates, so that only their line is refused."""

    def __init__(self, head: bytes, rest: IO[bytes]) -> None:
        self._encoding = json.detect_encoding(head)
        self._errors = "surrogateescape" if self._encoding.startswith("utf-8") else "surrogatepass"
        self._decoder = codecs.getincrementaldecoder(self._encoding)(self._errors)
        self._rest = rest
        self._ready = self._transcode(head)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._ready:
            piece = self._rest.readline(_PIECE_BYTES)  # A pipe's lines must not wait for later ones.
            self._ready = self._transcode(piece)
            if not piece:
                break
        count = min(len(buffer), len(self._ready))
        buffer[:count], self._ready = self._ready[:count], self._ready[count:]
        return count

    def _transcode(self, piece: bytes) -> bytes:
        try:
            return self._decoder.decode(piece, final=not piece).encode("utf-8", self._errors)
        except UnicodeDecodeError as error:
            raise Failure(
                f"the input begins as {self._encoding.upper()}, but does not go on so: {error.reason}",
                next_step="save it as UTF-8, and import all of it again",
            ) from None


def start_of(file: IO[bytes], line_bytes_max: int) -> bytes:
    """Reads up to the second line that is not blank. That shows the layout."""
    lines, filled_count = list[bytes](), 0
    while filled_count < 2 and len(lines) < _BLANK_LINES and (line := file.readline(line_bytes_max)):
        lines.append(line)
        filled_count += not line.isspace() or len(line) > _PIECE_BYTES
    return b"".join(lines)


def has_lines(start: bytes) -> bool:
    """Whether each line stands by itself."""
    return _ARRAY_OR_INDENTED.match(start) is None


def content_of(start: bytes, rest: IO[bytes]) -> bytearray:
    """Reads the whole input, or else just beyond `BYTES_MAX`."""
    content = bytearray(start)
    while len(content) <= BYTES_MAX and (piece := rest.read(_PIECE_BYTES)):
        content += piece
    return content


def values(content: bytes | bytearray) -> Iterator[Any]:
    """Yields the JSON values that follow each other. Raises InvalidArgument, which never quotes a value."""
    if len(content) > BYTES_MAX:
        raise InvalidArgument(f"it has more than {BYTES_MAX >> 30} GiB: import one prefix at a time")
    decoder, at = json.JSONDecoder(parse_float=json_number), 0
    try:
        text = content.decode()
        del content
        while (space := _SPACE.match(text, at)) and space.end() < len(text):
            value, at = decoder.raw_decode(text, space.end())
            yield value
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise InvalidArgument(f"line {line} is not UTF-8") from None
    except json.JSONDecodeError as error:
        raise InvalidArgument(
            f"it is incomplete or not JSON: {error.msg}: line {error.lineno}, column {error.colno}"
        ) from None
    except (ValueError, RecursionError) as error:
        raise InvalidArgument(str(error)) from None
