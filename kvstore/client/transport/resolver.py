"""Resolves host names in a background thread, because `getaddrinfo` has no timeout."""

from __future__ import annotations

import encodings.idna  # noqa: F401 - `getaddrinfo` would import it in the thread
import math
import socket
import threading
from concurrent.futures import Future
from typing import Any

from kvstore.base.forks import now_s
from kvstore.base.interruptions import Latch, ignoring, start

AGE_S_MAX = 10.0
"""How long a result is cached."""
FRESH_S = 1.0


class Resolver:
    """A thread-safe cache of look-ups. Each name is resolved by one daemon thread, which continues when its
    callers time out, so that later callers find the result."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._found: dict[tuple[str, int], _LookUp] = {}
        self._fresh: dict[tuple[str, int], _LookUp] = {}
        """Each replaces the one in `_found` once it has succeeded, so other callers never wait for it."""

    def look_up(self, host: str, port: int, *, is_fresh: bool = False) -> Future[list[Any]]:
        """Return a future of the result of `getaddrinfo`, or of its OSError. It cannot be cancelled."""
        return self.current(host, port, is_fresh).answer

    def addresses(self, host: str, port: int, timeout_s: float, *, is_fresh: bool) -> list[Any]:
        """Wait for a look-up. This avoids its future, whose lock an interrupted thread could leave held."""
        found = self.current(host, port, is_fresh)
        if not found.ended.wait(timeout_s):
            raise OSError("the look-up of its name takes too long")
        return found.poll()

    def join_fresh(self, deadline: float) -> float:
        """Wait for the threads of fresh look-ups to end. Returns the seconds spent waiting."""
        waited_s = 0.0
        for each in self._fresh.copy().values():
            if each.thread is not None and each.thread.is_alive():
                each.thread.join(max(0.0, deadline - (began_at := now_s())))
                waited_s += now_s() - began_at
        return waited_s

    def current(self, host: str, port: int, is_fresh: bool) -> _LookUp:
        with self._lock:
            newer, older = self._fresh.get((host, port)), self._found.get((host, port))
            if newer is not None and newer.done_at > max(
                now_s() - AGE_S_MAX, older.done_at if older else -math.inf
            ):
                self._found[host, port] = newer
            cache, age_s = (self._fresh, FRESH_S) if is_fresh else (self._found, AGE_S_MAX)
            found = cache.get((host, port))
            if found is None or found.is_old(age_s):
                found = cache[host, port] = _LookUp(host, port)
        return found


class _LookUp:
    def __init__(self, host: str, port: int) -> None:
        self.answer: Future[list[Any]] = Future()
        self.answer.set_running_or_notify_cancel()
        self.done_at = -math.inf
        self.ended = Latch()
        self.outcome: list[Any] | OSError = []
        self.thread: threading.Thread | None = None
        with ignoring(RuntimeError):
            self.thread = start(lambda: self._run(host, port), "kvstore-names")
            return
        self._run(host, port)

    def _run(self, host: str, port: int) -> None:
        try:
            self.outcome = list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        except (OSError, UnicodeError) as error:
            self.outcome = error if isinstance(error, OSError) else OSError("no name that can be looked up")
            self.ended.set()
            self.answer.set_exception(self.outcome)
        else:
            self.done_at = now_s()
            self.ended.set()
            self.answer.set_result(self.outcome)

    def poll(self) -> list[Any]:
        """Return the addresses. Raises BlockingIOError while the look-up runs, and then its own error."""
        if not self.ended.is_set():
            raise BlockingIOError
        if isinstance(self.outcome, OSError):
            raise self.outcome
        return self.outcome

    def is_old(self, age_s: float) -> bool:
        """Whether the look-up must be repeated: it has failed, or its result is older than `age_s`."""
        return self.ended.is_set() and now_s() - self.done_at > age_s
