"""One URL of a backend, with its connection pool and its circuit breaker."""

import asyncio
import logging
import math
import socket
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from weakref import WeakSet

from kvstore.base.failure_log import FailureLog
from kvstore.base.names import SHORTAGES, is_address
from kvstore.base.tcp.stages import StagedTransport
from kvstore.client.aio.listening import time_limit
from kvstore.gateway.backends.breaker import Breaker
from kvstore.gateway.backends.connection import BackendConnection
from kvstore.gateway.backends.dial import Dial
from kvstore.gateway.backends.failures import BackendFailure, BackendTimeout, OwnShortage
from kvstore.gateway.backends.resources import Resources
from kvstore.gateway.backends.tls import BackendTls

log = logging.getLogger(__name__)


class Target:
    """`origin` is `http://host:port` or `https://host:port`. With https, the server's host name is verified.
    `path` is put before the path of each request, and has no final slash.

    An optional section of a page has a target of its own for each URL, made by `for_section`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        origin: str,
        breaker: Breaker,
        path: str = "",
        tls: BackendTls | None = None,
        resources: Resources | None = None,
    ) -> None:
        scheme, _, authority = origin.partition("://")
        host, _, port = authority.rpartition(":")
        self.origin, self.path, self.url = origin, path, origin + path
        self.breaker = breaker
        self.parent: Target | None = None
        """For a section's target, the target that all other requests to the URL use."""
        self._sections: WeakSet[Target] = WeakSet()
        self.name = self.url
        is_default = port == ("443" if scheme == "https" else "80")
        self.host_line = f"Host: {host if is_default else authority}\r\n"
        self.running = 0
        """The number of requests in flight to this URL. Those of a section count in its `parent`."""
        self.loop = loop
        self._resources = resources = resources or Resources(loop)
        self.clock, self._files = resources.clock, resources.files
        self._host, self._port = host.strip("[]"), int(port)
        self._name = None if is_address(self._host) else resources.names.of(self._host)
        self._failures = FailureLog(log)
        self._tls = (tls or BackendTls(None, None, None)) if scheme == "https" else None
        self._idle: list[BackendConnection] = []
        self._connections: set[BackendConnection] = set()
        self._openings: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def for_section(self, section: str, breaker: Breaker) -> Target:
        """Return a target with its own breaker, idle connections and log throttle. It obeys this target's
        breaker too, but never takes its probe, and tells it only of successes and of failures to connect."""
        own = Target(self.loop, self.origin, breaker, self.path, self._tls, self._resources)
        own.parent, own.name, own._connections = self, f"{self.url} for {section}", self._connections
        self._sections.add(own)
        return own

    @property
    def connection_count(self) -> int:
        """The open connections to the URL, those of sections included."""
        return len(self._connections)

    def wait_s(self, now_s: float) -> float:
        """Seconds until the breakers allow a request, or 0 if they do now."""
        wait_s = self.breaker.wait_s(now_s)
        return wait_s if self.parent is None else max(wait_s, self.parent.wait_s(now_s))

    def succeed(self, now_s: float) -> None:
        """Report a success to the breaker."""
        was_closed = self.breaker.is_closed
        self.breaker.succeed(now_s)
        if self.breaker.is_closed and not was_closed:
            log.info("%s answers again: its breaker is closed", self.name)
        if self.parent is not None:
            self.parent.succeed(now_s)

    def recover(self) -> None:
        """Close the URL's breaker and those of its sections, because it passes its health check again."""
        for each in (self, *self._sections):
            each.breaker.release()

    def fail(self, now_s: float, what: str, *, is_sent: bool = True) -> None:
        """Report a failure to the breaker and the log."""
        if self.parent is not None and not is_sent:
            self.parent.fail(now_s, what)
        was_closed = self.breaker.is_closed
        self.breaker.fail(now_s)
        if was_closed and not self.breaker.is_closed:
            log.error(
                "the breaker of %s is open after %d failures in a row; the last was %s",
                self.name,
                self.breaker.failures,
                what,
            )
        else:
            self.report(now_s, what)

    def report(self, now_s: float, what: str) -> None:
        """Report a failure to the log only."""
        self._failures.write(now_s, f"{self.name} failed {what}")

    def idle_connection(self) -> BackendConnection | None:
        """Take the most recently used idle connection, so that surplus connections time out and close."""
        while self._idle:
            connection = self._idle.pop()
            if connection.is_fresh:
                return connection
            connection.close()
        return None

    def connect(
        self,
        timeout_s: float,
        on_open: Callable[[BackendConnection], None],
        on_failure: Callable[[BackendFailure], None],
    ) -> None:
        """Open a connection in the background, then call `on_open` or `on_failure`."""

        async def open_one() -> None:
            try:
                with self.clock:
                    async with time_limit(self.clock, self.clock.time() + timeout_s):
                        connection = await self._open(timeout_s)
            except TimeoutError:
                on_failure(BackendTimeout(f"connecting took more than {timeout_s:g} s", is_sent=False))
            except (OSError, UnicodeError) as error:  # UnicodeError: the name is not valid in TLS
                reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
                if getattr(error, "errno", None) in SHORTAGES:
                    on_failure(OwnShortage(f"the gateway itself cannot open a connection: {reason}"))
                else:
                    on_failure(BackendFailure(f"it cannot be reached: {reason}", is_sent=False))
            else:
                if connection.is_open:
                    on_open(connection)
                else:
                    on_failure(BackendFailure("it closed the connection at once", is_sent=False))

        # Keep a reference until the task is done, because the loop has only a weak reference.
        task = self.loop.create_task(open_one())
        self._openings.add(task)
        task.add_done_callback(self._openings.discard)

    async def _open(self, timeout_s: float) -> BackendConnection:
        """Connect to the first of the host's addresses that accepts. Raises: OSError."""
        if self._name is None:
            return await self._open_at(self._host, math.inf)
        dial = Dial(self._name, self._port, self._open_at, self.clock, has_tls=self._tls is not None)
        return await dial.run(timeout_s)

    async def _open_at(
        self, address: str, age_s_max: float, on_handshake: Callable[[], None] = lambda: None
    ) -> BackendConnection:
        connection = BackendConnection(self.loop, self._free, self._forget, age_s_max, self._resources)
        protocol = partial(StagedTransport, connection, self._resources.stages)
        self._files.take()
        try:
            if self._tls is None:
                await self.loop.create_connection(protocol, address, self._port)
            else:
                accepted = await _connect(self.loop, address, self._port)
                on_handshake()
                server_name = self._host.removesuffix(".")  # RFC 6066 3
                await self.loop.create_connection(
                    protocol, sock=accepted, ssl=self._tls.context, server_hostname=server_name
                )
            if connection.is_open:
                self._connections.add(connection)
        finally:
            if connection not in self._connections:
                self._files.give_back()
        return connection

    def retire(self) -> None:
        """Close the idle connections now, and each busy connection when its request ends."""
        self._is_closed = True
        for connection in tuple(self._idle):
            connection.close()

    def _free(self, connection: BackendConnection) -> None:
        if self._is_closed:
            connection.close()
        else:
            self._idle.append(connection)

    def _forget(self, connection: BackendConnection) -> None:
        if connection in self._connections:
            self._connections.remove(connection)
            self._files.give_back()
        if connection in self._idle:
            self._idle.remove(connection)


async def _connect(loop: asyncio.AbstractEventLoop, address: str, port: int) -> socket.socket:
    with ExitStack() as stack:
        made = stack.enter_context(socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET))
        made.setblocking(False)
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await loop.sock_connect(made, (address, port))
        stack.pop_all()
    return made
