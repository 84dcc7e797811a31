"""Divides the process's limit on open files between callers, backends, the store and the gateway itself."""

import errno
import sys
from collections.abc import Callable
from typing import Final

OWN_FILES: Final = 48
"""Kept for the event loop, the admin port, DNS, logs, and callers that are accepted only to be refused."""
STORE_FILES: Final = 32
"""Kept for the store, if there is one."""
BACKEND_FILES_MAX: Final = 1000 - OWN_FILES
"""A quarter of the sockets, up to this, is kept from callers, so that their requests can be forwarded."""


class FileBudget:
    """Callers and backends draw on the same files, because a WebSocket needs two and an idle caller one."""

    def __init__(self, limit: int | None = None) -> None:
        self._sockets_max = max(4, (limit or sys.maxsize) - OWN_FILES)
        self._store_min = min(STORE_FILES, self._sockets_max // 6 + 1)
        self.callers_max = self._sockets_max - min(self._sockets_max // 4, BACKEND_FILES_MAX)
        self.count_callers: Callable[[], int] = int
        self.count_store: Callable[[], int] | None = None
        self.try_drop_idle_caller: Callable[[], bool] = bool
        self.backend_count = 0

    def left_for_callers(self) -> int:
        return min(self.callers_max - self.count_callers(), self._left())

    def take(self) -> None:
        """Count a socket to a backend until `give_back`. Raises: OSError."""
        self._require(1)
        self.backend_count += 1

    def give_back(self) -> None:
        self.backend_count -= 1

    def admit_to_store(self, open_count: int) -> None:
        """Allow another socket to the store. Beyond its own files it gets half of the free ones, because a
        store that hangs would take all. Raises: OSError."""
        if open_count >= self._store_min:
            self._require(open_count - self._store_min + 1)

    def _require(self, left_count: int) -> None:
        if self._left() < left_count and not self.try_drop_idle_caller():
            raise OSError(errno.EMFILE, "Too many open files; raise the limit (ulimit -n)")

    def _left(self) -> int:
        store_count = max(self._store_min, self.count_store()) if self.count_store else 0
        return self._sockets_max - self.count_callers() - self.backend_count - store_count
