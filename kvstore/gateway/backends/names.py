"""Resolves the host names of backends. Each look-up has its own thread, because `getaddrinfo` cannot be
cancelled, and a silent name would fill the event loop's pool."""

from __future__ import annotations

import asyncio
import encodings.idna  # noqa: F401 - `getaddrinfo` would import it, which fails if no file is left
import errno
import logging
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
_NO_SUCH_NAME: Final = frozenset({socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)})

log = logging.getLogger(__name__)


class Name:
    """A host name, with at most one running look-up."""

    def __init__(self, loop: asyncio.AbstractEventLoop, host: str) -> None:
        self._loop = loop
        self._host = host
        self._addresses: list[str] = []
        self._firsts: deque[str] = deque()
        """The addresses that DNS has put first. They take turns, or a burst that shares one look-up would
        defeat round-robin DNS."""
        self._error = OSError()
        """Why there are no addresses."""
        self._ended = asyncio.Event()
        self._ended.set()
        self._began_s = 0.0
        self._failures = FailureLog(log)

    @property
    def is_pending(self) -> bool:
        return not self._ended.is_set()

    async def addresses(self, timeout_s: float) -> list[str]:
        """Start or join a look-up. If DNS is slow or fails, return the last good addresses within half of
        `timeout_s`. If there are none, the caller must limit the wait. Raises: OSError."""
        if not self.is_pending:
            self._begin()
        return await self.result(min(PATIENCE_S, timeout_s / 2))

    async def result(self, patience_s: float) -> list[str]:
        """The result of the latest look-up, or after `patience_s` the last good one. Raises: OSError."""
        until_s = self._began_s + patience_s if self._addresses else None
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                await self._ended.wait()
        if not self._addresses:
            raise self._error.with_traceback(None)
        first = self._firsts[0]
        self._firsts.rotate(-1)
        return [first, *(each for each in self._addresses if each != first)]

    def _begin(self) -> None:
        self._ended.clear()
        self._began_s = self._loop.time()
        try:
            threading.Thread(target=self._run, name="kvgateway-names", daemon=True).start()
        except RuntimeError:
            self._end(OSError(errno.ENOMEM, "No thread can be started to look up the name"))

    def _run(self) -> None:
        outcome = _look_up(self._host)
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._end, outcome)

    def _end(self, outcome: list[str] | OSError) -> None:
        self._ended.set()
        if isinstance(outcome, list):
            self._addresses = outcome
            others = set(outcome) - {outcome[0]}
            self._firsts = deque([outcome[0], *(each for each in self._firsts if each in others)])
            return
        self._error = outcome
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
