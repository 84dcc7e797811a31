"""Names of nodes, looked up within a time limit, which the system's own look-up does not have."""

from __future__ import annotations

import math
import socket
import threading
import time
from concurrent.futures import Future
from typing import Any

AGE_S_MAX = 10.0
"""An answer is used for so long."""


class Resolver:
    """Threads may share it. A name that is being looked up has one thread, however many wait for it, and
    goes on when they wait no longer: the next ones find its answer. No program waits for it at its end."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._found: dict[tuple[str, int], _LookUp] = {}

    def look_up(self, host: str, port: int) -> Future[list[Any]]:
        """What `getaddrinfo` says, or its OSError. Can not be cancelled."""
        with self._lock:
            found = self._found.get((host, port))
            if found is None or found.is_old():
                found = self._found[host, port] = _LookUp(host, port)
        return found.answer


class _LookUp:
    def __init__(self, host: str, port: int) -> None:
        self.answer: Future[list[Any]] = Future()
        self.answer.set_running_or_notify_cancel()
        self._done_at = -math.inf
        threading.Thread(target=self._run, args=(host, port), name="kvstore-names", daemon=True).start()

    def _run(self, host: str, port: int) -> None:
        try:
            found = list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except OSError as error:
            self.answer.set_exception(error)
        except UnicodeError:
            self.answer.set_exception(OSError("no name that can be looked up"))
        else:
            self._done_at = time.monotonic()
            self.answer.set_result(found)

    def is_old(self) -> bool:
        """A failure is old at once."""
        return self.answer.done() and time.monotonic() - self._done_at > AGE_S_MAX
