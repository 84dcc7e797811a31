"""The access log: one line of JSON per request, on standard output.

Queries, headers and bodies are left out, because they may hold secrets. A thread writes the lines in batches,
so a slow reader of the log delays no request. Lines beyond `WAITING_MAX` are dropped and counted.
"""

import contextlib
import fcntl
import logging
import os
import re
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import lru_cache
from queue import SimpleQueue
from threading import Thread
from typing import Any, Final

import msgspec

from kvstore.base.failure_log import FailureLog
from kvstore.gateway.monitoring.journal import RequestRecord

WAITING_MAX: Final = 50_000
PIECE_BYTES: Final = 64 * 1024
STALLED_S: Final = 20.0
"""A stop gives up on a reader that needs this long for one piece."""

_encode_lines: Final = msgspec.json.Encoder().encode_lines
_CONTROLS: Final = re.compile("[\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")
"""What JSON leaves unescaped, although it controls a terminal, ends a line, or reorders the text."""

log = logging.getLogger("kvstore.gateway.access_log")


class AccessEntry(msgspec.Struct, omit_defaults=True):
    time: str
    id: str
    method: str
    path: str
    status: int
    ms: float
    bytes: int
    address: str
    route: str = ""
    backend: str = ""
    user: str = ""
    code: str = ""
    """The error code, if the gateway itself answered with an error or cut the response short."""
    would_refuse: tuple[str, ...] = ()
    """The shadow policies that would have rejected the request."""


class AccessLog:
    """Queues lines and writes them to a file descriptor. Pass `is_shared` if other workers write to it
    too."""

    def __init__(self, descriptor: int, *, is_shared: bool = False) -> None:
        self._is_shared = is_shared
        self._descriptor = descriptor
        self._batches = SimpleQueue[tuple[bytes, int] | None]()
        self._writer = Thread(target=self._keep_writing, name="access-log", daemon=True)
        self._failures = FailureLog(log)
        # The event loop changes the first two counts and the writer thread the other two, so no lock is
        # needed.
        self._taken_count = self._refused_count = 0
        self._done_count = self._failed_count = 0
        self._piece: memoryview | None = None
        """What the thread is writing. None also while another worker holds the lock."""

    @property
    def lost_count(self) -> int:
        return self._refused_count + self._failed_count

    def write(self, records: Sequence[RequestRecord]) -> None:
        taken = records[: WAITING_MAX - (self._taken_count - self._done_count)]
        self._taken_count += len(taken)
        self._refused_count += len(records) - len(taken)
        if taken:
            self._batches.put((_encoded([_line(each) for each in taken]), len(taken)))
            if self._writer.ident is None:
                self._writer.start()

    def close(self) -> None:
        """Wait until the queued lines are written, or the reader has stalled."""
        self._batches.put(None)
        piece = None
        while self._writer.is_alive() and (piece is None or piece is not self._piece):
            piece = self._piece
            self._writer.join(STALLED_S)
        if left_count := self._taken_count - self._done_count:
            log.warning("up to %d lines of the access log are lost: its reader has stalled", left_count)

    def _keep_writing(self) -> None:
        while batch := self._batches.get():
            self._write_all(*batch)

    def _write_all(self, content: bytes, line_count: int) -> None:
        self._lock(fcntl.LOCK_EX)
        offset = 0
        try:
            while offset < len(content):
                end = content.find(b"\n", offset + PIECE_BYTES) + 1  # standard error may share the file
                self._piece = memoryview(content)[offset : end or None]
                offset += os.write(self._descriptor, self._piece)
        except OSError as error:  # a closed pipe or a full disk must not stop requests
            self._failed_count += content.count(b"\n", offset)
            self._failures.write(time.monotonic(), f"the access log cannot be written: {error}")
        self._piece = None
        self._lock(fcntl.LOCK_UN)
        self._done_count += line_count

    def _lock(self, operation: int) -> None:
        """Lock or unlock a shared descriptor. Without the lock, large writes of several processes to one pipe
        could interleave in the middle of a line."""
        if self._is_shared:
            with contextlib.suppress(OSError):  # the log is written even where it cannot be locked
                fcntl.lockf(self._descriptor, operation)


def _encoded(lines: list[AccessEntry]) -> bytes:
    try:
        content = _encode_lines(lines)
    except UnicodeEncodeError:
        content = _encode_lines(
            [AccessEntry(*map(_encodable, msgspec.structs.astuple(each))) for each in lines]
        )
    if content.isascii() and b"\x7f" not in content:
        return content
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", content.decode()).encode()


def _encodable(value: Any) -> Any:
    """Replace lone surrogates, which text from a request or a token may hold and UTF-8 cannot encode."""
    return value.encode("utf-8", "replace").decode() if isinstance(value, str) else value


def _line(record: RequestRecord) -> AccessEntry:
    wall_s, seconds, request_id, method, path, status = record[:6]
    ended = _time_text(int(wall_s * 1000))
    return AccessEntry(ended, request_id, method, path, status, round(seconds * 100_000) / 100, *record[6:])


@lru_cache(1)
def _time_text(wall_ms: int) -> str:
    return datetime.fromtimestamp(wall_ms / 1000, UTC).isoformat(timespec="milliseconds")
