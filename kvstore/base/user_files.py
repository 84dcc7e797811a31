"""Reads the files that users give to a program, and turns them into text."""

import errno
import json
from typing import IO, Final

FILE_BYTES_MAX: Final = 64 << 20


def read_file(path: str) -> bytes:
    """Raises OSError, also for a file above `FILE_BYTES_MAX`."""
    with open(path, "rb") as file:
        return read_all(file, path)


def read_all(file: IO[bytes], name: str) -> bytes:
    """Like `read_file`, for an open file. `name` is only used in the error."""
    content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise OSError(errno.EFBIG, f"a file may have at most {FILE_BYTES_MAX >> 20} MiB", name)
    return content


def text_of(content: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, with or without a byte order mark. Raises ValueError."""
    try:
        return content.decode(json.detect_encoding(content))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not {error.encoding.upper()}: save the file as UTF-8") from None
