"""Divides the process's limit on open files between callers, backends and the gateway itself."""

from __future__ import annotations

import errno
import sys
from collections.abc import Callable
from typing import Final

OWN_FILES_MIN: Final = 64
OWN_FILES_MAX: Final = 250
"""An eighth of the limit, within these bounds, is kept for the admin port, the store, DNS and logs."""
BACKEND_FILES_MAX: Final = 750
"""A quarter of the rest, up to this, is kept from callers, so that their requests can be forwarded."""
SHORTAGES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
"""The errors by which the system says that this process or machine has run out of something."""


class FileBudget:
    """Callers and backends draw on the same files, because a WebSocket needs two and an idle caller one."""

    def __init__(self, limit: int | None = None) -> None:
        limit = limit or sys.maxsize
        self._sockets_max = max(4, limit - min(max(limit // 8, OWN_FILES_MIN), OWN_FILES_MAX))
        self.callers_max = self._sockets_max - min(self._sockets_max // 4, BACKEND_FILES_MAX)
        self.count_callers: Callable[[], int] = int
        self.try_drop_idle_caller: Callable[[], bool] = bool
        self.backend_count = 0

    def left_for_callers(self) -> int:
        return min(self.callers_max, self._sockets_max - self.backend_count) - self.count_callers()

    def take(self) -> None:
        """Count a socket to a backend until `give_back`. Raises: OSError."""
        if self.backend_count + self.count_callers() >= self._sockets_max and not self.try_drop_idle_caller():
            raise OSError(errno.EMFILE, "Too many open files; raise the limit (ulimit -n)")
        self.backend_count += 1

    def give_back(self) -> None:
        self.backend_count -= 1
