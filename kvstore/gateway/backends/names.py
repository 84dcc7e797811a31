"""Resolves the host names of backends. Each look-up has its own thread, because `getaddrinfo` cannot be
cancelled, and a silent name would fill the event loop's pool."""

from __future__ import annotations

import asyncio
import encodings.idna  # noqa: F401 - `getaddrinfo` would import it, which fails if no file is left
import errno
import logging
import math
import socket
import threading
from collections import deque
from contextlib import suppress
from typing import Any, Final
from weakref import WeakValueDictionary

from kvstore.base.failure_log import FailureLog
from kvstore.gateway.backends.files import SHORTAGES

PATIENCE_S: Final = 0.25
"""Once a look-up has run for this long, the last good addresses are used in place of its result."""
STALE_PATIENCE_S: Final = 2.0
"""The same for addresses older than `FRESH_S`, which the backend may have left long ago."""
FRESH_S: Final = 6.0
"""Steady traffic causes a look-up more often than this."""
SAMPLES: Final = 3
"""The look-ups per address that it takes to learn the orders in which DNS answers."""
_NO_SUCH_NAME: Final = frozenset({socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)})

log = logging.getLogger(__name__)


class Name:
    """A host name, with one look-up at a time. If that is slow and there are no addresses to fall back on,
    a second one may overtake it, because the resolver repeats a lost query only after seconds."""

    def __init__(self, loop: asyncio.AbstractEventLoop, host: str) -> None:
        self._loop = loop
        self._host = host
        self._addresses: list[str] = []
        self._firsts: deque[str] = deque()
        """The addresses that DNS has put first. They take turns, or a burst that shares one look-up would
        defeat round-robin DNS."""
        self._samples_left = 0
        """How many more look-ups a burst makes, to learn which new addresses DNS puts first."""
        self._repeat_count = 0
        """How many answers in a row were the same. Enough of them show that the order is fixed."""
        self._error = OSError()
        """Why there are no addresses."""
        self._ended = asyncio.Event()
        self._ended.set()
        self._running_count = 0
        self._began_s = 0.0
        self._stale_at_s = math.inf
        """Infinite while DNS fails, because a longer wait would not help then."""
        self._failures = FailureLog(log)

    @property
    def is_pending(self) -> bool:
        return not self._ended.is_set()

    async def addresses(self, timeout_s: float) -> list[str]:
        """Start or join a look-up. If DNS is slow or fails, return the last good addresses within half of
        `timeout_s`. If there are none, the caller must limit the wait. Raises: OSError."""
        is_shared = self._join_or_begin()
        patience_s = PATIENCE_S if self._began_s < self._stale_at_s else STALE_PATIENCE_S
        until_s = self._began_s + min(patience_s, timeout_s / 2)
        await self._wait(until_s)
        while is_shared and self._samples_left and self._loop.time() < until_s:
            is_shared = self._join_or_begin()
            await self._wait(until_s)
        return self._next()

    async def result(self, patience_s: float) -> list[str]:
        """The result of the latest look-up, or after `patience_s` the last good one. Raises: OSError."""
        await self._wait(self._began_s + patience_s)
        return self._next()

    async def _wait(self, until_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s if self._addresses else None):
                await self._ended.wait()

    def _next(self) -> list[str]:
        if not self._addresses:
            raise self._error.with_traceback(None)
        first = self._firsts[0]
        self._firsts.rotate(-1)
        return [first, *(each for each in self._addresses if each != first)]

    def _join_or_begin(self) -> bool:
        """Return whether the caller joins a running look-up."""
        is_stuck = not self._addresses and self._loop.time() > self._began_s + PATIENCE_S
        if self.is_pending and not (is_stuck and self._running_count == 1):
            return True
        self._running_count += 1
        self._ended.clear()
        self._began_s = self._loop.time()
        try:
            threading.Thread(target=self._run, name="kvgateway-names", daemon=True).start()
        except RuntimeError:
            self._end(OSError(errno.ENOMEM, "No thread can be started to look up the name"))
        return False

    def _run(self) -> None:
        outcome = _look_up(self._host)
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._end, outcome)

    def _end(self, outcome: list[str] | OSError) -> None:
        self._running_count -= 1
        self._ended.set()
        if isinstance(outcome, list):
            if len(outcome) > len(self._addresses) or len(self._firsts) == len(self._addresses):
                self._samples_left = SAMPLES * len(outcome)
            self._repeat_count = self._repeat_count + 1 if outcome == self._addresses else 1
            if self._repeat_count >= SAMPLES * len(outcome):
                self._firsts.clear()
            self._addresses, self._stale_at_s = outcome, self._loop.time() + FRESH_S
            others = set(outcome) - {outcome[0]}
            self._firsts = deque([outcome[0], *(each for each in self._firsts if each in others)])
            self._samples_left = max(0, self._samples_left - 1) if len(self._firsts) < len(outcome) else 0
            return
        self._error, self._samples_left, self._stale_at_s = outcome, 0, math.inf
        if isinstance(outcome, socket.gaierror) and outcome.errno in _NO_SUCH_NAME:
            self._addresses = []
        elif self._addresses:
            text = f"{self._host} cannot be looked up, so its last addresses are used: {outcome}"
            self._failures.write(self._loop.time(), text)


class Names:
    """Gives all URLs with the same host one `Name`, also across reloads."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._used: WeakValueDictionary[str, Name] = WeakValueDictionary()

    def of(self, host: str) -> Name:
        return self._used.setdefault(host, Name(self._loop, host))


def _look_up(host: str) -> list[str] | OSError:
    """Blocks."""
    try:
        return [_text_of(*each[4]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except OSError as error:
        return _shortage() or error  # glibc may call a name unknown if it cannot open a file
    except ValueError as error:  # the name is not valid in DNS
        return OSError(str(error))


def _text_of(address: Any, _port: Any, _flow: Any = 0, scope: Any = 0) -> str:
    return f"{address}%{scope}" if scope else str(address)


def _shortage() -> OSError | None:
    try:
        socket.socket().close()
    except OSError as error:
        if error.errno in SHORTAGES:
            return error
    return None
