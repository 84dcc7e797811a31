"""Accepts the connections of one port, and bounds the memory and the time that a peer can take up.

There is no task or timer per connection. One periodic sweep enforces all deadlines, so they are only as exact
as its period.

When a new connection exceeds a cap, the listener drops another: preferably one that has already sent its last
response, else the next by `eviction.py`. If there is none, it refuses the new connection.
"""

import asyncio
import contextlib
import logging
import socket
import ssl
import sys
from collections import Counter
from collections.abc import Callable
from hashlib import sha256
from operator import attrgetter
from typing import Any

import msgspec

from kvstore.base.budget import Budget
from kvstore.base.failure_log import FailureLog
from kvstore.base.tcp.acceptor import (
    ACCEPTS_PER_TURN,
    BUSY_ACCEPTS_PER_TURN,
    STAGED_ACCEPTS_PER_TURN,
    Acceptor,
)
from kvstore.base.tcp.connection import Connection
from kvstore.base.tcp.eviction import EvictionOrder
from kvstore.base.tcp.stages import StagedTransport, Stages
from kvstore.base.tls.certificates import common_name_of
from kvstore.base.tls.failures import describe_tls_error
from kvstore.base.tls.transport import ServerTransport
from kvstore.types import client_name_of

log = logging.getLogger(__name__)


class ListenerLimits(msgspec.Struct, frozen=True):
    connections_max: int = 4096
    connections_per_address_max: int = 2048
    buffered_bytes_max: int = 268_435_456
    """Limit for the partial requests of all connections together. Above it, one connection is dropped."""
    body_s: float = 30.0
    """Time allowed for the rest of a request, such as an HTTP body."""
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


class Listener:
    """The base class of a port's server. Each protocol subclasses both `Listener` and `Connection`, and
    implements `_new_connection`."""

    def __init__(
        self, limits: ListenerLimits, stages: Stages | None = None, budget: Budget | None = None
    ) -> None:
        self.limits = limits
        self.wrap: Callable[[asyncio.Protocol], asyncio.BaseProtocol] = lambda protocol: protocol
        """May put something between each socket and its protocol, on a port without stages."""
        self.budget = budget
        if budget is not None:
            budget.buffers.append(lambda: self.buffered_bytes)
        self._stages = stages
        self.files_left: Callable[[], int] = lambda: sys.maxsize
        """How many more connections have a file. Listeners that share caps use that of the first."""
        self.spare_files: Callable[[], int] = int
        """How many files the process can do without just now. Negative if it needs more."""
        self._wanted_cap = self._former_cap = limits.connections_max
        self.loop: asyncio.AbstractEventLoop = None  # type: ignore[assignment] # set by start
        self.now_s = 0.0
        """The loop time of the last sweep. It is cheap to read, and exact enough for idle times."""
        self.slow: dict[Connection, None] = {}
        """Connections that are waiting for their peers, longest wait first."""
        self.buffered_bytes = 0
        self.accepted = 0
        self.dropped = 0
        """Connections closed by a deadline or a cap."""
        self.refused_handshakes = 0
        self._handshake_log = FailureLog(log)
        self._connections: dict[Connection, None] = {}
        self._addresses: Counter[str] = Counter()
        self._sharing = [self]
        """The listeners whose connections are counted together, against the limits of the first listener in
        this list."""
        self._eviction_orders: dict[str | None, EvictionOrder] = {}
        """For the addresses that are at their cap, and under None for all connections."""
        self._lingering: dict[Connection, None] = {}
        self._servers: list[asyncio.Server] = []
        self._acceptors: list[Acceptor] = []
        self._sweeper: asyncio.TimerHandle | None = None
        self._is_stopping = False
        self._all_served = asyncio.Event()
        self._all_gone = asyncio.Event()

    @property
    def connection_count(self) -> int:
        return len(self._connections)

    @property
    def shared_count(self) -> int:
        """The connections of all listeners that share the caps."""
        return sum(len(each._connections) for each in self._sharing)

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The addresses that the port listens on."""
        return [each.getsockname()[:2] for server in self._servers for each in server.sockets]

    async def start(
        self, host: str | list[str] | None, port: int, *, is_shared: bool = False, tls: TlsPort | None = None
    ) -> None:
        """Listen. With `is_shared`, other processes of the same user may listen on the port too
        (SO_REUSEPORT). Raises OSError if the address is in use."""
        self.loop = asyncio.get_running_loop()

        def new_protocol() -> asyncio.BaseProtocol:
            protocol = self._new_connection() if tls is None else self._tls_connection(tls, port)
            return self.wrap(protocol) if self._stages is None else StagedTransport(protocol, self._stages)

        server = await self.loop.create_server(
            new_protocol,
            host,
            port,
            backlog=self.limits.backlog,
            family=socket.AF_UNSPEC,
            reuse_port=is_shared or None,
        )
        self._servers.append(server)
        if not isinstance(self.loop, asyncio.BaseEventLoop):  # asyncio's own loop empties the backlog itself.
            self._acceptors += (
                Acceptor(each.fileno(), new_protocol, self._accepts_per_turn, self._files_to_accept)
                for each in server.sockets
            )
        if self._sweeper is None:
            self._sweep()

    def _files_to_accept(self) -> int:
        """A socket has its file some turns before it is admitted, at whichever port."""
        opening = sum(each.opening_count for port in self._sharing for each in port._acceptors)
        return self._sharing[0].files_left() - opening

    def _accepts_per_turn(self) -> int:
        if self.budget is not None and self.budget.is_busy:
            return BUSY_ACCEPTS_PER_TURN
        return ACCEPTS_PER_TURN if self._stages is None else STAGED_ACCEPTS_PER_TURN

    def share_caps_with(self, other: Listener) -> None:
        """Count the connections of both listeners together, against the caps of `other`."""
        self._sharing, self._eviction_orders = other._sharing, other._eviction_orders
        self._sharing.append(self)

    def _new_connection(self) -> Connection:
        raise NotImplementedError

    def _tls_connection(self, tls: TlsPort, port: int) -> ServerTransport:
        """Create a connection behind a transport that detects TLS from the peer's first byte."""
        connection = self._new_connection()
        connection.is_tls = True

        def on_plain() -> None:
            connection.is_tls = False
            if not tls.takes_plain:
                connection.plain_paths = tls.plain_paths

        def on_certificate(certificate: dict[str, Any], der: bytes) -> None:
            if name := common_name_of(certificate):
                connection.client_name = client_name_of(name, sha256(der).hexdigest())

        def on_failure(address: str, error: ssl.SSLError) -> None:
            self.refused_handshakes += 1
            text = f"a TLS handshake of {address} at port {port} has failed: {describe_tls_error(error)}"
            self._handshake_log.write(self.loop.time(), text)
            connection.hang_up(is_dropped=False)

        return ServerTransport(connection, tls.context(), on_plain, on_failure, on_certificate)

    def end_waits(self) -> None:
        """Called before `stop`, to end the requests that would wait for ever."""

    async def stop(self, grace_s: float = 5.0) -> None:
        """Stop accepting, finish the requests in progress, and close. Abort the rest after `grace_s`."""
        while self._acceptors:
            await self._acceptors.pop().close()
        self._is_stopping = True
        for server in self._servers:
            server.close()
        for connection in tuple(self._connections):
            connection.stop()
        self._signal_stop_progress()
        last_call_s = min(self.limits.last_call_s, grace_s)
        await _wait_for(self._all_served, last_call_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_s - last_call_s):
                await self._end_idle()
                await self._all_served.wait()
        await _wait_for(self._all_gone, self.limits.close_wait_s)
        for connection in tuple(self._connections):
            connection.abort()
        await asyncio.sleep(0)
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None
        self._servers.clear()

    async def _end_idle(self) -> None:
        left = list(self._connections)
        while left:
            connections, left = left, []
            for each in connections:
                if each.has_waiting_input:
                    left.append(each)
                elif each in self._connections:
                    each.end_idle()
            await asyncio.sleep(0)

    # --- connections ------------------------------------------------------------------------------

    def admit(self, connection: Connection) -> None:
        """Register a new connection. At a cap, drop another connection or refuse this one."""
        address = connection.address
        self.accepted += 1
        connection.opened_s = self.loop.time()
        if not (self._make_room(address) and self._make_room(None)):
            connection.refuse_busy()
        self._connections[connection] = None
        self._addresses[address] += 1
        if self._is_stopping:
            connection.stop()

    def _make_room(self, address: str | None) -> bool:
        """Drop connections until another fits under the cap of an address, or with None under that of all.
        A refused connection lingers above the cap, so dropping one may not be enough."""
        while self._room(address) <= 0:
            if (victim := self._next_victim(address)) is None:
                return False
            victim.listener.drop(victim)
        return True

    def try_drop_idle(self) -> bool:
        """Drop a connection that has been answered and has no request under way, if there is one."""
        while (victim := self._next_victim(None)) is not None:
            if victim in victim.listener._lingering or (victim.is_idle and not victim.awaits_first_request):
                victim.listener.drop(victim)
                return True
        return False

    def _room(self, address: str | None) -> int:
        caps = self._sharing[0].limits
        if address is None:
            return min(caps.connections_max - self.shared_count, self._sharing[0].files_left())
        return caps.connections_per_address_max - sum(each._addresses[address] for each in self._sharing)

    def _next_victim(self, address: str | None) -> Connection | None:
        for listener in self._sharing:
            for each in listener._lingering:
                if address in (None, each.address):
                    return each
        order, now_s = self._eviction_orders.get(address), self.loop.time()
        victim = None if order is None else order.pop(now_s)
        if victim is None and (order is None or order.is_stale):
            order = self._eviction_orders[address] = EvictionOrder(self._shared(address), now_s)
            self.loop.call_soon(order.end_turn)
            victim = order.pop(now_s)
        return victim

    def _shared(self, address: str | None) -> list[Connection]:
        return [
            each for port in self._sharing for each in port._connections if address in (None, each.address)
        ]

    def set_connections_max(self, count: int) -> None:
        """Change the cap. While more connections are open, it falls only as far as files are short."""
        self._wanted_cap, self._former_cap = count, max(count, self._former_cap)
        self._fit_cap()

    def _fit_cap(self) -> None:
        """Drops the connections above a lowered cap. Those in use go last, the newest first."""
        open_count = self.shared_count - sum(len(port._lingering) for port in self._sharing)
        cap = self._wanted_cap
        if open_count <= cap:
            self._former_cap = cap
        else:
            cap = max(cap, min(self._former_cap, self.shared_count + self.spare_files()))
        self.limits = msgspec.structs.replace(self.limits, connections_max=cap)
        if open_count > cap:
            log.warning("dropping connections, because the store needs their files: raise `ulimit -n`")
            for _ in range(self.shared_count - cap):
                victim = self._next_victim(None) or max(self._shared(None), key=attrgetter("opened_s"))
                victim.listener.drop(victim)

    def replace(self, old: Connection, new: Connection) -> None:
        """Hand the open socket of `old` over to `new`, a connection that speaks another protocol. Both must
        have the same `address`."""
        assert old.transport is not None
        old.stop_waiting_for_peer()
        new.transport, new.since_s, new.opened_s = old.transport, old.since_s, old.opened_s
        new.transport.set_protocol(new)
        del self._connections[old]
        self._connections[new] = None
        if self._is_stopping:
            new.stop()

    def drop(self, victim: Connection) -> None:
        self.dropped += victim in self._connections  # An eviction order may name one that has closed.
        self.forget(victim)
        victim.abort()

    def free_memory(self) -> None:
        """Drop a connection, because all together hold more than `buffered_bytes_max`."""
        raise NotImplementedError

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

    # --- deadlines --------------------------------------------------------------------------------

    def _sweep(self) -> None:
        self.now_s = now_s = self.loop.time()
        self._eviction_orders.clear()
        if self._former_cap > self._wanted_cap:
            self._fit_cap()
        self._sweep_slow(now_s)
        for connection in [each for each in self._lingering if now_s - each.since_s > self.limits.linger_s]:
            connection.abort()
        idle_since = now_s - self.limits.idle_s
        for connection in [each for each in self._connections if each.since_s < idle_since and each.is_idle]:
            if not connection.has_waiting_input:
                self.dropped += 1
                connection.abort()
        self._sweeper = self.loop.call_later(self.limits.sweep_s, self._sweep)

    def _sweep_slow(self, now_s: float) -> None:
        limits = self.limits
        unread_bytes = sum(each.unread_now() for each in self.slow if each.is_paused)
        for connection in tuple(self.slow):
            waited_s = now_s - connection.since_s
            if connection.is_paused:
                if unread_bytes > limits.unread_bytes_max:
                    unread_bytes -= connection.unread_now()
                    self.drop(connection)
                elif waited_s > limits.write_s:
                    self._check_read_rate(connection, now_s)
            elif waited_s > connection.wait_limit_s and not connection.has_waiting_input:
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
