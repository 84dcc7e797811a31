"""Opens one connection to a host name. Its addresses race each other, as in RFC 8305 (Happy Eyeballs), so a
dead one costs only its head start."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from kvstore.base.names import SHORTAGES
from kvstore.client.aio.listening import Clock, time_limit
from kvstore.gateway.backends.connection import BackendConnection
from kvstore.gateway.backends.names import REFUSALS, BackendName

NAME_S: Final = 5.0
"""A connection to a host name is reused only for this long. Each new connection resolves the name again, so
even a busy gateway follows DNS changes."""
UNCONFIRMED_S: Final = 1.0
"""The same for a connection to a last good address, which the running look-up may replace."""
HEAD_START_S: Final = 0.25
"""How long an address is tried before the next one joins it."""


class Dial:
    """One attempt to connect to a backend's name, by any of its addresses.

    `open_at` connects to one address. It gets the time for which the connection may be reused, and a function
    to call when a TLS handshake begins.

    A busy backend must not get several handshakes for each request. So once a handshake has begun, the next
    address waits for a whole share of the timeout, and for as long as the first completes other handshakes.

    With TLS, even an address that the backend has abandoned is tried. Another service that has taken it over
    would fail the check of the certificate."""

    def __init__(
        self,
        name: BackendName,
        port: int,
        open_at: Callable[[str, float, Callable[[], None]], Awaitable[BackendConnection]],
        clock: Clock,
        *,
        has_tls: bool,
    ) -> None:
        self._name, self._port, self._open_at, self._clock = name, port, open_at, clock
        self._has_tls = has_tls
        self._tried: set[str] = set()
        self._handshakes: dict[str, float] = {}
        """When each handshake began that has not failed."""
        self._attempts: list[asyncio.Task[BackendConnection]] = []
        self._error = OSError("its name cannot be looked up, and its last addresses have refused connections")

    async def run(self, timeout_s: float) -> BackendConnection:
        """The caller must end this after `timeout_s`. Raises: OSError."""
        first = await self._name.first_address(timeout_s)
        try:
            connection = await self._race(first, timeout_s)
            if connection is None and self._name.is_pending:  # The backend may have moved.
                await self._name.wait(timeout_s / 2)
                connection = await self._race(first, timeout_s)
        finally:
            for attempt in self._attempts:
                attempt.cancel()
                attempt.add_done_callback(_discard)
        if connection is None:
            raise self._error
        return connection

    async def _race(self, first: str, timeout_s: float) -> BackendConnection | None:
        """None if all addresses have failed. Those that a look-up finds meanwhile join the race."""
        while True:
            addresses = self._name.addresses(first)
            share_s = timeout_s / 2 / max(1, len(addresses))
            has_head_start = any(
                self._clock.time() < at + share_s or self._name.has_accepted(each, self._port, timeout_s / 2)
                for each, at in self._handshakes.items()
            )
            if not has_head_start and (address := next(filter(self._may_try, addresses), None)):
                self._tried.add(address)
                attempt = asyncio.create_task(self._try(address))  # noqa: TID251 - `run` cancels it
                self._attempts.append(attempt)
            if not self._attempts:
                return None
            with suppress(TimeoutError):
                async with time_limit(self._clock, self._clock.time() + min(HEAD_START_S, share_s)):
                    await asyncio.wait(self._attempts, return_when=asyncio.FIRST_COMPLETED)
            for attempt in [each for each in self._attempts if each.done()]:
                self._attempts.remove(attempt)
                try:
                    return attempt.result()
                except OSError as error:
                    if (isinstance(error, ssl.SSLError) or error.errno in SHORTAGES) and not self._attempts:
                        raise
                    self._error = error

    def _may_try(self, address: str) -> bool:
        is_abandoned = not self._has_tls and (address, self._port) in self._name.abandoned
        return not is_abandoned and address not in self._tried

    async def _try(self, address: str) -> BackendConnection:
        def on_handshake() -> None:
            self._handshakes[address] = self._clock.time()

        age_s_max = UNCONFIRMED_S if self._name.is_pending else NAME_S
        try:
            connection = await self._open_at(address, age_s_max, on_handshake)
        except OSError as error:
            self._handshakes.pop(address, None)
            if error.errno in REFUSALS and not self._has_tls:
                self._name.on_refused(address, self._port)
            raise
        self._name.on_accepted(address, self._port)
        return connection


def _discard(attempt: asyncio.Task[BackendConnection]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
