"""An HTTP/1.1 server: accepts connections, passes each `Request` to a handler, and enforces the limits.

Only the parser is aiohttp's, because aiohttp's own server spends 40 to 75 µs per request on a task and a
request object (docs/decisions). This server has no task, future or timer per request. One periodic sweep
enforces all deadlines, so they are only as exact as its period.

`HttpLimits` bounds the memory and the time that a peer can take up. When a new connection exceeds a cap, the
server drops another: preferably one that has already sent its last response, else the one that has waited
longest for its peer, else the one idle longest. If there is none, it refuses the new connection.

Compression is deliberately absent. TLS is in `kvstore/base/tls/transport.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from email.utils import formatdate
from typing import Any

import msgspec

from kvstore.base.encoding.api import problem
from kvstore.base.http import parser
from kvstore.base.http.connection import Connection, Exchange
from kvstore.base.http.known_heads import KnownHeads
from kvstore.base.http.messages import Headers, Request, Response, reason_of
from kvstore.base.tls.certificates import common_name_of
from kvstore.base.tls.transport import ServerTransport
from kvstore.errors import KvError, Unavailable

log = logging.getLogger("kvstore.http.server")


class HttpLimits(msgspec.Struct, frozen=True):
    """The server's size limits (in bytes), timeouts (in seconds) and caps on connections."""

    target_bytes_max: int = 65_536
    """Limit for the request target. It is far above the 12 KiB of the longest percent-encoded key, so that a
    key that is too long usually reaches the handler and gets the more specific error there."""
    field_bytes_max: int = 16_384
    header_bytes_max: int = 98_304
    """Limit for the target and all header fields together. It also caps the two limits above."""
    headers_max: int = 100
    body_bytes_max: int = 8_388_608
    """The body limit, unless the server is given a `body_limit` function."""
    body_bytes_unasked: int = 16_384
    """The size up to which a body is accepted without calling `body_limit`. The body must arrive together
    with its head, and have a Content-Length and no Content-Encoding."""
    buffered_bytes_max: int = 268_435_456
    """Limit for the partial bodies of all connections together. Above it, the slowest sender is dropped."""
    pipeline_max: int = 32
    """How many requests of one connection may wait for their responses."""
    connections_max: int = 4096
    connections_per_address_max: int = 2048
    header_s: float = 10.0
    """Time allowed for the request line and headers, from the connect or a later request's first byte."""
    body_s: float = 30.0
    """Time allowed for a body. A streamed upload need only deliver `body_bytes_min` in each such period."""
    body_bytes_min: int = 65_536
    write_s: float = 30.0
    """Time allowed for a peer to read `write_bytes_min` while our write buffer is full."""
    write_bytes_min: int = 65_536
    unread_bytes_max: int = 268_435_456
    """Limit for the unread responses of all connections together. Above it, the slowest reader is dropped."""
    idle_s: float = 75.0
    linger_s: float = 2.0
    """How long input is discarded after a refusal, so that the peer can read the error before the close."""
    sweep_s: float = 1.0
    backlog: int = 1024
    last_call_s: float = 0.25
    """How long idle peers may still send a request when the server stops."""
    close_wait_s: float = 0.5
    """How long a stopping server waits for peers to close their end before it aborts the connections."""


class TlsPort(msgspec.Struct, frozen=True):
    """The TLS settings of a port. Plaintext requests are refused unless a field below allows them."""

    context: Callable[[], ssl.SSLContext]
    """Returns the current TLS context. It is called for each connection, because certificates can be
    reloaded."""
    takes_plain: bool = False
    plain_paths: frozenset[str] = frozenset()
    """Paths that are served in plaintext even without `takes_plain`."""


def _consistent(limits: HttpLimits) -> HttpLimits:
    """Lower the limits so that field limit < target limit <= header limit.

    An oversized target then hits its own limit first. And because the first two limits differ, the number in
    the parser's "line too long" error shows whether the target or a field was too long."""
    target = min(limits.target_bytes_max, limits.header_bytes_max)
    field = min(limits.field_bytes_max, target - 1)
    return msgspec.structs.replace(limits, target_bytes_max=target, field_bytes_max=field)


def _body_limit(limits: HttpLimits) -> Callable[[str, str], tuple[str, int]]:
    answer = ("body_bytes_max", limits.body_bytes_max)
    return lambda method, target: answer


class HttpServer:
    """Calls `handle` for each request. `handle` must respond once, now or later, and must not block.

    `body_limit(method, target)` returns the name and the size of a request's body limit, and is called before
    the body is read. `refusal(error, headers)` builds the response to an unreadable request; the headers are
    empty if they could not be parsed. With `takes_uploads`, a request is dispatched with an `upload` before
    its body has arrived, and limiting that body is up to the handler. A WebSocket handshake then has an
    `upgrade`."""

    def __init__(
        self,
        handle: Callable[[Request], None],
        limits: HttpLimits | None = None,
        body_limit: Callable[[str, str], tuple[str, int]] | None = None,
        refusal: Callable[[KvError, Headers], Response] | None = None,
        takes_uploads: bool = False,
    ) -> None:
        self.limits = _consistent(limits or HttpLimits())
        self.known_heads = KnownHeads(self.limits.target_bytes_max)
        self.body_limit = body_limit or _body_limit(self.limits)
        self.refusal = refusal or (lambda error, headers: Response(*problem(error)))
        self.takes_uploads = takes_uploads
        self.loop: asyncio.AbstractEventLoop = None  # type: ignore[assignment] # set by start
        self.now_s = 0.0
        """The loop time of the last sweep. It is cheap to read, and exact enough for idle times."""
        self.slow: dict[Connection, None] = {}
        """Connections that are waiting for their peers, longest wait first."""
        self.status_lines: dict[int, bytes] = {}
        self.buffered_bytes = 0
        self.accepted = 0
        self.refused = 0
        self.dropped = 0
        """Connections closed by a deadline or a cap."""
        self._handle = handle
        self._connections: dict[Connection, None] = {}
        self._addresses: Counter[str] = Counter()
        self._sharing = [self]
        """The servers that share the caps on connections. The first one's limits count."""
        self._lingering: dict[Connection, None] = {}
        self._listeners: list[asyncio.Server] = []
        self._sweeper: asyncio.TimerHandle | None = None
        self._is_stopping = False
        self._all_served = asyncio.Event()
        self._all_gone = asyncio.Event()
        self._date_line = b""

    @property
    def connection_count(self) -> int:
        return len(self._connections)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The addresses that the server listens on."""
        return [each.getsockname()[:2] for listener in self._listeners for each in listener.sockets]

    async def start(
        self, host: str | None, port: int, *, is_shared: bool = False, tls: TlsPort | None = None
    ) -> None:
        """Listen. With `is_shared`, other processes of the same user may listen on the port too
        (SO_REUSEPORT).

        Raises OSError if the address is in use, and Fatal if aiohttp's parser is incompatible."""
        parser.check()
        self.loop = asyncio.get_running_loop()
        listener = await self.loop.create_server(
            lambda: self._new_connection() if tls is None else self._tls_connection(tls),
            host,
            port,
            backlog=self.limits.backlog,
            family=socket.AF_UNSPEC,
            reuse_port=is_shared or None,
        )
        self._listeners.append(listener)
        if self._sweeper is None:
            self._sweep()

    def share_caps_with(self, other: HttpServer) -> None:
        """Count the connections of both servers together, against the caps of `other`."""
        self._sharing = other._sharing
        self._sharing.append(self)

    def _new_connection(self) -> Connection:
        return Connection(self)

    def _tls_connection(self, tls: TlsPort) -> ServerTransport:
        """Create a connection behind a transport that detects TLS from the peer's first byte."""
        connection = self._new_connection()

        def on_plain() -> None:
            if not tls.takes_plain:
                connection.plain_paths = tls.plain_paths

        def on_certificate(certificate: dict[str, Any]) -> None:
            connection.client_name = common_name_of(certificate)

        return ServerTransport(connection, tls.context(), on_plain, on_certificate=on_certificate)

    def end_waits(self) -> None:
        """Called before `stop`, to end the requests that would wait for ever."""

    async def stop(self, grace_s: float = 5.0) -> None:
        """Stop accepting, finish the requests in progress, and close. Abort what remains after `grace_s`.

        The last response of each connection has `Connection: close`, so that the peer closes its end."""
        self._is_stopping = True
        for listener in self._listeners:
            listener.close()
        for connection in tuple(self._connections):
            connection.stop()
        self._signal_stop_progress()
        last_call_s = min(self.limits.last_call_s, grace_s)
        await _wait_for(self._all_served, last_call_s)
        for connection in tuple(self._connections):
            connection.end_idle()
        await _wait_for(self._all_served, grace_s - last_call_s)
        await _wait_for(self._all_gone, self.limits.close_wait_s)
        for connection in tuple(self._connections):
            connection.abort()
        await asyncio.sleep(0)
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None
        self._listeners.clear()

    # --- connections ------------------------------------------------------------------------------

    def admit(self, connection: Connection) -> None:
        """Register a new connection. At a cap, drop another connection or refuse this one."""
        address = connection.address
        self.accepted += 1
        servers, caps = self._sharing, self._sharing[0].limits
        if sum(each._addresses[address] for each in servers) >= caps.connections_per_address_max:
            self._make_room(address, connection)
        elif sum(each.connection_count for each in servers) >= caps.connections_max:
            self._make_room(None, connection)
        self._connections[connection] = None
        self._addresses[address] += 1
        self.slow[connection] = None
        if self._is_stopping:
            connection.stop()

    def _make_room(self, address: str | None, newcomer: Connection) -> None:
        for find in (HttpServer._oldest_lingering, HttpServer._slowest, HttpServer._idlest):
            for server in self._sharing:
                if (victim := find(server, address)) is not None:
                    server._drop(victim)
                    return
        newcomer.refuse_busy(
            Unavailable("this node has as many connections as it may", limit="connections_max")
        )

    def _oldest_lingering(self, address: str | None) -> Connection | None:
        """Find a connection that has sent its last response and only waits to close. These are dropped first,
        so that refused peers cannot use up the cap."""
        return next((each for each in self._lingering if address is None or each.address == address), None)

    def _slowest(self, address: str | None) -> Connection | None:
        return next((each for each in self.slow if address is None or each.address == address), None)

    def _idlest(self, address: str | None) -> Connection | None:
        idle = (
            each
            for each in self._connections
            if each.is_idle and (address is None or each.address == address)
        )
        return min(idle, key=lambda each: each.since_s, default=None)

    def _drop(self, victim: Connection) -> None:
        self.dropped += 1
        self.forget(victim)
        victim.abort()

    def drop_slowest(self) -> None:
        """Drop the connection whose partial body has been arriving the longest, to free its memory."""
        victim = next((each for each in self.slow if each.has_partial_body), None)
        if victim is not None:
            self._drop(victim)

    def linger(self, connection: Connection) -> None:
        self._lingering[connection] = None
        if self._is_stopping:
            self._signal_stop_progress()

    def forget(self, connection: Connection) -> None:
        if self._connections.pop(connection, self) is None:
            self._addresses[connection.address] -= 1
            if not self._addresses[connection.address]:
                del self._addresses[connection.address]
        self.slow.pop(connection, None)
        self._lingering.pop(connection, None)
        if self._is_stopping:
            self._signal_stop_progress()

    def _signal_stop_progress(self) -> None:
        if len(self._connections) == len(self._lingering):
            self._all_served.set()
        if not self._connections:
            self._all_gone.set()

    # --- requests ---------------------------------------------------------------------------------

    def dispatch(self, exchange: Exchange) -> None:
        try:
            self._handle(exchange)
        except Exception as error:
            # Handlers answer their own errors, so this is a bug. Log it, answer, and keep serving.
            log.exception("handler of %s failed", exchange.method)
            if not exchange.is_answered:
                if not isinstance(error, KvError):
                    error = KvError("the node failed to handle this request; its log says more")
                exchange.respond(Response(*problem(error)))

    def status_line(self, status: int) -> bytes:
        """Build and cache a response's first lines. They contain the date, so each sweep clears the cache."""
        line = b"HTTP/1.1 %d %b\r\n%bX-Content-Type-Options: nosniff\r\nCache-Control: no-cache\r\n" % (
            status,
            reason_of(status).encode(),
            self._date_line,
        )
        self.status_lines[status] = line
        return line

    # --- deadlines --------------------------------------------------------------------------------

    def _sweep(self) -> None:
        self.now_s = now_s = self.loop.time()
        self._date_line = f"Date: {formatdate(usegmt=True)}\r\n".encode()
        self.status_lines.clear()
        self._sweep_slow(now_s)
        for connection in [each for each in self._lingering if now_s - each.since_s > self.limits.linger_s]:
            connection.abort()
        idle_since = now_s - self.limits.idle_s
        for connection in [each for each in self._connections if each.since_s < idle_since and each.is_idle]:
            self.dropped += 1
            connection.abort()
        self._sweeper = self.loop.call_later(self.limits.sweep_s, self._sweep)

    def _sweep_slow(self, now_s: float) -> None:
        limits = self.limits
        unread_bytes = sum(each.unread_now() for each in self.slow if each.has_unread_answer)
        for connection in tuple(self.slow):
            waited_s = now_s - connection.since_s
            if connection.has_unread_answer:
                if unread_bytes > limits.unread_bytes_max:
                    unread_bytes -= connection.unread_now()
                    self._drop(connection)
                elif waited_s > limits.write_s:
                    self._check_read_rate(connection, now_s)
            elif waited_s > (limits.header_s if connection.is_in_head else limits.body_s):
                self.dropped += 1
                connection.expire()

    def _check_read_rate(self, connection: Connection, now_s: float) -> None:
        """Abort the connection unless its peer has read `write_bytes_min` in the last `write_s` seconds."""
        unread = connection.unread_now()
        if connection.unread_bytes - unread < self.limits.write_bytes_min:
            self.dropped += 1
            connection.abort()
        else:
            connection.since_s, connection.unread_bytes = now_s, unread


async def _wait_for(event: asyncio.Event, limit_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            await event.wait()
