"""A log handler that survives a full disk behind standard error, and a reader that has stalled.

A regular file gets each line at once. Anything else may block, so a thread writes to it. A non-blocking
descriptor would affect all processes that share it. Lines that fail or find no room are dropped,
and counted in a note once writing works again.
"""

import io
import logging
import os
import select
import signal
import stat
import sys
import threading
from contextlib import suppress
from queue import SimpleQueue
from typing import Final, NoReturn

from kvstore.base.runtime.systemd import with_priority

FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
STDERR: Final = 2
WAITING_BYTES_MAX: Final = 4 << 20
LAST_LINES_S: Final = 1.0
"""How long a process that exits waits for its reader."""
WRITE_S: Final = 0.05
"""While the reader has room, the caller waits up to this long for its line, so that a crash loses none."""
CATCH_UP_S: Final = 0.001
"""The same, if earlier lines still wait."""


def log_to_stderr(level: int | str) -> None:
    """Set up the log. Tracebacks and prints take the same way, so they neither block nor overtake."""
    lines = LogLines(STDERR)
    logging.basicConfig(level=level, handlers=[lines])
    if lines.may_block and lines in _installed():
        sys.stderr = io.TextIOWrapper(_RawStderr(lines), errors="backslashreplace", line_buffering=True)


def exit_now(code: int) -> NoReturn:
    """Exit without any cleanup, except that the last lines are written."""
    try:
        for lines in _installed():
            lines.flush()
    finally:
        os._exit(code)


def lost_line_count() -> int:
    return sum(each.lost_count for each in _installed())


def _installed() -> list[LogLines]:
    return [each for each in logging.getLogger().handlers if isinstance(each, LogLines)]


def label_lines(label: str) -> None:
    """Put `[label]` before each message, for processes that share one log."""
    for handler in logging.getLogger().handlers:
        handler.setFormatter(logging.Formatter(FORMAT.replace("%(message)s", f"[{label}] %(message)s")))


class LogLines(logging.Handler):
    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter(FORMAT))
        self._descriptor = descriptor
        self.may_block = False
        with suppress(OSError):  # A closed descriptor fails at once.
            self.may_block = not stat.S_ISREG(os.fstat(descriptor).st_mode)
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        """A forked child has no thread, and leaves the waiting lines to its parent."""
        self._has_thread = False
        self._waiting = SimpleQueue[tuple[bytes, int, threading.Event | None]]()
        """Each line, with `_refused_count` at its time, and an event to set once it is written."""
        self._taken_bytes = self._refused_count = 0
        # Only the writer changes the rest, so it needs no lock.
        self._done_bytes = self._failed_count = self._noted_count = 0
        self._is_cut = False
        """The last line was only partly written, so the next write must begin with a newline."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record)
        except Exception:  # noqa: BLE001 - a bad format string must not break the code that logs
            self.handleError(record)
            return
        line = with_priority(line, record.levelname, self._descriptor) + "\n"
        self.put(line.encode("utf-8", "backslashreplace"))

    @property
    def lost_count(self) -> int:
        return self._refused_count + self._failed_count

    def put(self, line: bytes) -> None:
        """The caller must hold the handler's lock."""
        if not (self.may_block and self._start_thread()):
            self._write_line(line, 0)
            return
        waiting_bytes, has_room = self._taken_bytes - self._done_bytes, self._is_writable(0)
        if waiting_bytes >= WAITING_BYTES_MAX:
            self._refused_count += 1
        else:
            self._taken_bytes += len(line)
            self._waiting.put((line, self._refused_count, None))
        if has_room:
            self._wait(CATCH_UP_S if waiting_bytes else WRITE_S)

    def flush(self) -> None:
        """`logging` calls this at a normal exit."""
        if self._has_thread:
            self._wait(LAST_LINES_S)

    def _wait(self, limit_s: float) -> None:
        self._waiting.put((b"", self._refused_count, written := threading.Event()))
        written.wait(limit_s)

    def _start_thread(self) -> bool:
        if not self._has_thread:
            # The thread inherits the mask. It must not take the signals for which a supervisor waits.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            with suppress(RuntimeError):  # The process is out of threads, or is exiting.
                threading.Thread(target=self._keep_writing, name="kv-stderr", daemon=True).start()
                self._has_thread = True
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        return self._has_thread

    def _keep_writing(self) -> None:
        while True:
            line, refused_count, written = self._waiting.get()
            self._write_line(line, refused_count)
            self._done_bytes += len(line)
            if written is not None:
                written.set()

    def _write_line(self, line: bytes, refused_count: int) -> None:
        missing = refused_count + self._failed_count - self._noted_count
        if missing > 0 and self._write(
            b"%d lines are missing here: the log could not be written\n" % missing
        ):
            self._noted_count += missing
            missing = 0
        if line and (missing > 0 or not self._write(line)):
            self._failed_count += 1

    def _write(self, content: bytes) -> bool:
        if self._is_cut:
            content = b"\n" + content
        while content:
            try:
                content = content[os.write(self._descriptor, content) :]
                self._is_cut = bool(content)
            except BlockingIOError:  # Another process has made the descriptor non-blocking.
                self._is_writable(None)
            except OSError:
                return False
        return True

    def _is_writable(self, wait_ms: int | None) -> bool:
        poll = select.poll()
        poll.register(self._descriptor, select.POLLOUT)
        return bool(poll.poll(wait_ms))


class _RawStderr(io.FileIO):
    def __init__(self, lines: LogLines) -> None:
        super().__init__(STDERR, "w", closefd=False)
        self._lines = lines

    def write(self, content: bytes) -> int:  # type: ignore[override] # a text wrapper passes only bytes
        assert self._lines.lock is not None
        with self._lines.lock:
            self._lines.put(content)
        return len(content)
