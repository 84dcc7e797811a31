"""Looks up the host names of peers and backends. Each look-up has its own daemon thread, because
`getaddrinfo` cannot be cancelled: in the event loop's pool, silent names would delay all others, and the
exit of the process."""

import asyncio
import encodings.idna  # noqa: F401 - `getaddrinfo` would import it, which fails if no file is left
import errno
import logging
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

from kvstore.base.failure_log import FailureLog

STUCK_S: Final = 0.25
"""After this time, the query of a look-up may have been lost."""
SHORTAGES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM})
"""The errors by which the system says that this process or machine has run out of something."""

log = logging.getLogger(__name__)


class Name:
    """A host name and its addresses. It has one look-up at a time, which goes on when its callers give up.

    If that look-up is stuck and there are no earlier addresses to use, a second one may start beside it,
    because the resolver repeats a lost query only after seconds.

    `flags` are those of `getaddrinfo`. `on_end` is called after each look-up."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        host: str,
        flags: int = 0,
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        self._loop, self._host, self._flags, self._on_end = loop, host, flags, on_end
        self.addresses: list[str] = []
        """The last good answer. It is kept until DNS gives another, because glibc may report an outage of
        DNS as an unknown name."""
        self.error: OSError | None = None
        """Why the latest look-up that has ended failed."""
        self.began_s = 0.0
        self._ended = asyncio.Event()
        self._ended.set()
        self._running_count = 0
        self._failures = FailureLog(log)

    @property
    def is_pending(self) -> bool:
        return not self._ended.is_set()

    def join_or_begin(self) -> None:
        """Make sure that a look-up runs."""
        is_stuck = not self.addresses and self._loop.time() > self.began_s + STUCK_S
        if self.is_pending and not (is_stuck and self._running_count == 1):
            return
        self._running_count += 1
        self._ended.clear()
        self.began_s = self._loop.time()
        try:
            threading.Thread(target=self._run, name="kvstore-names", daemon=True).start()
        except RuntimeError:
            self._end(OSError(errno.ENOMEM, "No thread can be started to look up the name"))

    async def wait(self, until_s: float) -> None:
        """Wait until the look-up has ended, or until the loop's time `until_s`. If there are no addresses to
        fall back on, only the caller limits the wait. Raises OSError if there are none afterwards."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s if self.addresses else None):
                await self._ended.wait()
        if not self.addresses:
            assert self.error is not None
            raise self.error.with_traceback(None)

    def _run(self) -> None:
        outcome = _look_up(self._host, self._flags)
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._end, outcome)

    def _end(self, outcome: list[str] | OSError) -> None:
        self._running_count -= 1
        self._ended.set()
        if isinstance(outcome, list):
            self.addresses, self.error = outcome, None
        else:
            self.error = outcome
            if self.addresses:
                text = f"{self._host} cannot be looked up, so its last addresses are used: {outcome}"
                self._failures.write(self._loop.time(), text)
        self._on_end()


def is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _look_up(host: str, flags: int) -> list[str] | OSError:
    """Blocks."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=flags)
    except OSError as error:
        return _shortage() or error  # glibc may call a name unknown if it cannot open a file
    except ValueError as error:  # the name is not valid in DNS
        return OSError(str(error))
    return [_text_of(*each[4]) for each in found] or OSError("the name stands for no address")


def _text_of(address: Any, _port: Any, _flow: Any = 0, scope: Any = 0) -> str:
    return f"{address}%{scope}" if scope else str(address)


def _shortage() -> OSError | None:
    try:
        socket.socket().close()
    except OSError as error:
        if error.errno in SHORTAGES:
            return error
    return None
