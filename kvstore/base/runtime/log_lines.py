"""A log handler that survives write errors, such as a full disk behind standard error.

Each line is one unbuffered write. Lines that fail are dropped, and counted in a note once writing works
again.
"""

from __future__ import annotations

import logging
import os

from kvstore.base.runtime.systemd import with_priority

FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


def label_lines(label: str) -> None:
    """Put `[label]` before each message, for processes that share one log."""
    for handler in logging.getLogger().handlers:
        handler.setFormatter(logging.Formatter(FORMAT.replace("%(message)s", f"[{label}] %(message)s")))


class LogLines(logging.Handler):
    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter(FORMAT))
        self._descriptor = descriptor
        self._lost_count = 0
        self._is_cut = False
        """The last line was only partly written, so the next write must begin with a newline."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record)
        except Exception:  # noqa: BLE001 - a bad format string must not break the code that logs
            self.handleError(record)
            return
        if self._lost_count:
            note = f"{self._lost_count} lines are missing here: the log could not be written\n"
            if not self._write(note):
                self._lost_count += 1
                return
            self._lost_count = 0
        if not self._write(with_priority(line, record.levelname, self._descriptor) + "\n"):
            self._lost_count += 1

    def _write(self, text: str) -> bool:
        content = text.encode("utf-8", "backslashreplace")
        if self._is_cut:
            content = b"\n" + content
        try:
            while content:
                content = content[os.write(self._descriptor, content) :]
                self._is_cut = bool(content)
        except OSError:
            return False
        return True
