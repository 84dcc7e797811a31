"""Resolves host names in a background thread, because `getaddrinfo` has no timeout."""

import encodings.idna  # noqa: F401 - `getaddrinfo` would import it in the thread
import math
import socket
import threading
from typing import Any

from kvstore.base.forks import now_s
from kvstore.base.interruptions import Latch, SafeLock, ignoring, start
from kvstore.client.transport.exchange import SLOW_NAME

AGE_S_MAX = 10.0
"""How long a result is cached."""
FRESH_S = 1.0
SLOW_S = 1.0
"""A look-up takes longer if a name server is down, since the system asks the next one only after seconds."""


class Resolver:
    """A thread-safe cache of DNS look-ups. Each name has one look-up at a time, whatever the port. It runs in
    a daemon thread, which continues when its callers time out, so that later callers find the result."""

    def __init__(self) -> None:
        self._lock = SafeLock(threading.RLock())
        self._latest: dict[str, _LookUp] = {}
        self._good: dict[str, _LookUp] = {}
        """Each name's last successful look-up. It serves other callers while one waits for a fresher
        answer."""
        self._fresh: dict[str, _LookUp] = {}
        """Each name's last look-up that was begun for a caller that needs a fresh answer."""

    def addresses(self, host: str, port: int, timeout_s: float, *, is_fresh: bool) -> list[Any]:
        """Wait for a look-up. Raises OSError."""
        found = self.current(host, is_fresh)
        if not found.ended.wait(timeout_s):
            raise OSError(SLOW_NAME.detail)
        return found.poll(port)

    def join_fresh(self, deadline: float) -> float:
        """Wait for the threads of fresh look-ups to end. Returns the seconds spent waiting."""
        waited_s = 0.0
        for each in self._fresh.copy().values():
            if each.thread is not None and each.thread.is_alive():
                each.thread.join(max(0.0, deadline - (began_at := now_s())))
                waited_s += now_s() - began_at
        return waited_s

    def current(self, host: str, is_fresh: bool) -> _LookUp:
        """Return a look-up that has succeeded lately, or else the running one, or else a new one. While the
        running one is slow, an older answer will do, unless a look-up has failed since it grew old."""
        with self._lock:
            latest, has_failed = self._latest.get(host), False
            if latest is not None and latest.ended.is_set():
                if not (has_failed := isinstance(latest.outcome, OSError)):
                    self._good[host] = latest
                latest = None
            if (good := self._good.get(host)) is not None:
                age_s = now_s() - good.done_at
                is_slow = latest is not None and now_s() - latest.began_at >= SLOW_S
                if age_s <= FRESH_S or (not is_fresh and (age_s <= AGE_S_MAX or is_slow)):
                    return good
                if has_failed and age_s > AGE_S_MAX:
                    del self._good[host]
            if latest is None:
                latest = self._latest[host] = _LookUp(host)
                if is_fresh:
                    self._fresh[host] = latest
        return latest


class _LookUp:
    def __init__(self, host: str) -> None:
        self.began_at, self.done_at = now_s(), -math.inf
        self.ended = Latch()
        self.outcome: list[Any] | OSError = []
        self.thread: threading.Thread | None = None
        with ignoring(RuntimeError):
            self.thread = start(lambda: self._run(host), "kvstore-names")
            return
        self._run(host)

    def _run(self, host: str) -> None:
        try:
            self.outcome = list(socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM))
            self.done_at = now_s()
        except (OSError, UnicodeError) as error:
            self.outcome = error if isinstance(error, OSError) else OSError("no name that can be looked up")
        self.ended.set()

    def poll(self, port: int) -> list[Any]:
        """Return what `getaddrinfo` would for this port. Raises BlockingIOError while the look-up runs, and
        then its own error."""
        if not self.ended.is_set():
            raise BlockingIOError
        if isinstance(self.outcome, OSError):
            raise self.outcome
        return [(*kind, (address, port, *scope)) for *kind, (address, _, *scope) in self.outcome]
