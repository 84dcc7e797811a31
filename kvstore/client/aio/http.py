"""The connection pool of the asyncio client. It turns socket errors into `Failure`s."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from itertools import product
from typing import TYPE_CHECKING, Any, cast

from kvstore.base import forks
from kvstore.base.tls.names import server_names
from kvstore.client.aio.listening import Clock, ResponseTimer, Timer, time_limit
from kvstore.client.transport.exchange import (
    CLOSED,
    QUIET,
    SLOW_NAME,
    Failure,
    Fault,
    Open,
    Pending,
    Reply,
    Send,
)
from kvstore.client.transport.http1 import Response, describe_error, encode
from kvstore.client.transport.resolver import Resolver

if TYPE_CHECKING:
    from kvstore.base.tls.client import ClientTls

CONNECT_S_MAX = 1.0
CONNECT_SHARE = 0.9
"""The share of an attempt's timeout that connecting may use."""
IDLE_S_MAX = 60.0
"""A connection that was idle for longer is not reused, because the server closes it after 75 s."""
UNREAD_BYTES_MAX = 1 << 20
"""Reading from a stream pauses while more than this is buffered."""


class Connections:
    """All connections of one client. A call that is cancelled or times out closes its connection."""

    def __init__(self, tls: ClientTls | None = None, token: Callable[[], str | None] = lambda: None) -> None:
        self._tls = tls
        self._token = token
        self._idle: dict[str, list[_Connection]] = {}
        self._open: set[_Connection] = set()
        self._resolver = Resolver()
        self._connecting_count = 0
        self.admit: Callable[[int], None] = lambda count: None
        """Gets `count()` before each new connection, and may refuse it with an OSError."""
        self.is_closed = False

    def count(self) -> int:
        return len(self._open) + self._connecting_count

    async def close(self) -> None:
        self.is_closed = True
        for connection in tuple(self._open):
            connection.close()
        await asyncio.sleep(0)  # lets the transports close their sockets

    async def exchange(self, send: Send, clock: Clock | None = None) -> Reply | Failure:
        """With a `ListeningClock`, a busy event loop causes no timeout."""
        clock = clock or asyncio.get_running_loop()
        begun = await self._ask(send, clock, clock.time() + send.timeout_s, _Until.COMPLETE, send.pending)
        if isinstance(begun, Failure):
            return begun
        self.recycle(send.address, begun)
        return Reply(begun.answer.status, begun.answer.headers, begun.take())

    async def open(self, opening: Open) -> tuple[Reply | Failure, Stream | None]:
        """Send a request. Return the status and headers and, if the status is 200, the stream of the body."""
        until = asyncio.get_running_loop().time() + opening.timeout_s
        begun = await self._ask(opening, asyncio.get_running_loop(), until, _Until.HEAD)
        if isinstance(begun, Failure):
            return begun, None
        answer = begun.answer
        if answer.status == 200:
            return Reply(200, answer.headers, b""), Stream(self, opening.address, begun)
        failure = await begun.wait(_Until.COMPLETE, until)
        if failure is not None:
            return failure, None
        self.recycle(opening.address, begun)
        return Reply(answer.status, answer.headers, begun.take()), None

    async def _ask(
        self, effect: Send | Open, clock: Clock, until: float, what: _Until, pending: Pending | None = None
    ) -> _Connection | Failure:
        """Send a request, and wait for the part of its response that `what` specifies."""
        encoded = encode(effect.request, effect.address, self._token())
        resumed: _Connection | None = pending.take() if pending else None
        is_fresh = "Connection" in effect.request.headers
        connection = resumed or (None if is_fresh else self._take(effect.address))
        if connection is None:
            if self.is_closed:
                return CLOSED
            try:
                connection = await self._connect(
                    effect.address, effect.timeout_s * CONNECT_SHARE, is_fresh, clock
                )
            except OSError as error:
                return Failure(Fault.NOT_SENT, describe_error(error))
        if resumed is None:
            if self.is_closed:
                connection.close()
                return CLOSED
            connection.ask(encoded)
        if pending and (quiet_at := clock.time() + pending.quiet_s) < until:
            # Set this before waiting, so that the plan closes the connection if the wait is cancelled.
            pending.connection = connection
            failure = await connection.wait(_Until.SOME, quiet_at, clock)
            if failure is not None and failure.fault is Fault.TIMED_OUT:
                return QUIET
            pending.take()
        return await connection.wait(what, until, clock) or connection

    async def _connect(self, address: str, timeout_s: float, is_fresh: bool, clock: Clock) -> _Connection:
        """Resolve the host and try each of its addresses, all within the timeout. Raises OSError."""
        loop = asyncio.get_running_loop()
        until = clock.time() + min(CONNECT_S_MAX, timeout_s)
        host, _, port = address.rpartition(":")
        async with time_limit(clock, until, SLOW_NAME.detail):
            addresses = await self._resolve(host.strip("[]"), int(port), is_fresh)
        failure = OSError("its name stands for no address")
        names = server_names(host.strip("[]"), has_tls=self._tls is not None)
        for (number, (family, kind, protocol, _, address_info)), name in product(enumerate(addresses), names):
            share_s = (until - clock.time()) / (len(addresses) - number)
            self.admit(self.count())
            made = socket.socket(family, kind, protocol)
            made.setblocking(False)
            self._connecting_count += 1
            try:
                async with time_limit(clock, clock.time() + share_s, "no connection in time"):
                    await loop.sock_connect(made, address_info)
                    transport, connection = await loop.create_connection(
                        lambda: _Connection(self._open, self._tls), sock=made
                    )
                    if self._tls is not None:
                        await connection.start_tls(transport, self._tls, name)
                    return connection
            except OSError as error:
                failure = error if self._tls is None else self._tls.readable(error)
                made.close()
            except BaseException:
                made.close()
                raise
            finally:
                self._connecting_count -= 1
        raise failure

    async def _resolve(self, host: str, port: int, is_fresh: bool) -> list[Any]:
        with suppress(OSError):  # the host is a name, not an IP address
            return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
        # Not in the loop's executor, because `asyncio.run` waits for its threads on exit.
        found = self._resolver.current(host, is_fresh)
        await found.ended.wait_async()
        return found.poll(port)

    def _take(self, address: str) -> _Connection | None:
        idle = self._idle.get(address)
        while idle:
            connection = idle.pop()
            if connection.is_usable:
                return connection
            connection.close()
        return None

    def recycle(self, address: str, connection: _Connection) -> None:
        """Return a connection to the pool after a complete response, or close it if it cannot be reused."""
        if connection.answer.is_misdirected:
            for each in (connection, *self._idle.pop(address, ())):
                each.close()
        elif connection.answer.is_last or self.is_closed:
            connection.close()
        else:
            connection.idle_since = asyncio.get_running_loop().time()
            self._idle.setdefault(address, []).append(connection)


class Stream:
    """The body of a response that is still arriving."""

    def __init__(self, connections: Connections, address: str, connection: _Connection) -> None:
        self._connections, self._address = connections, address
        self._connection: _Connection | None = connection

    async def receive(self, timeout_s: float) -> bytes | Failure:
        """Return some bytes, or b"" at the end. No data is lost if the call is cancelled."""
        connection = self._connection
        if connection is None:
            return b""
        if connection.is_inherited:
            return Failure(Fault.LOST, "the connection belongs to the parent process")
        failure = await connection.wait(_Until.SOME, asyncio.get_running_loop().time() + timeout_s)
        if failure is not None:
            return failure
        piece = connection.take()
        if connection.answer.is_complete:
            self._connection = None
            self._connections.recycle(self._address, connection)
        return piece

    def close(self) -> None:
        """Close the connection, unless the entire body has been read."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


class _Until(Enum):
    """How much of a response to wait for."""

    HEAD = 0
    SOME = 1
    COMPLETE = 2


class _Connection(asyncio.Protocol):
    """A connection that carries one request at a time."""

    def __init__(self, open_ones: set[_Connection], tls: ClientTls | None = None) -> None:
        self._tls = tls
        self.answer = Response()
        self.idle_since = 0.0
        self._open_ones = open_ones
        self._process = forks.process()
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._pieces: list[bytes] = []
        """The parts of the body that have not been taken yet."""
        self._failure: Failure | None = None
        self._awaited = _Until.COMPLETE
        self._waiter: asyncio.Future[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast is used instead of an `isinstance` check, because uvloop's transports are not subclasses of
        # asyncio's.
        self._transport = cast("asyncio.Transport", transport)
        self._open_ones.add(self)

    async def start_tls(self, plain: asyncio.Transport, tls: ClientTls, host: str) -> None:
        """Perform the TLS handshake. `create_connection(ssl=…)` is avoided, because it leaves an abandoned
        handshake registered in the loop, under a file descriptor that is soon reused."""
        try:
            secure = await self._loop.start_tls(plain, self, tls.context, server_hostname=host)
        except BaseException:
            plain.abort()
            self._open_ones.discard(self)
            raise
        self._transport = cast("asyncio.Transport", secure)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._open_ones.discard(self)
        self.answer.end()
        if not self.answer.is_complete and self._failure is None:
            if error is None:
                self._failure = Failure(Fault.LOST, "closed")
            elif self._tls is not None and self._tls.is_refusal(error):
                self._failure = Failure(Fault.NOT_SENT, describe_error(self._tls.readable(error)))
            else:
                self._failure = Failure(Fault.LOST, describe_error(error))
        self.answer.is_last = True
        self._wake()

    def data_received(self, data: bytes) -> None:
        if self.answer.is_complete:  # unsolicited data
            self.close()
            return
        try:
            piece = self.answer.feed(data)
        except ValueError as error:
            self._failure = Failure(Fault.GARBLED, str(error))
            self.close()
            return
        if piece:
            self._pieces.append(piece)
        if self._waiter is not None:
            if self._is_there(self._awaited):
                self._wake()
        elif sum(map(len, self._pieces)) > UNREAD_BYTES_MAX and self._transport is not None:
            self._transport.pause_reading()

    @property
    def is_inherited(self) -> bool:
        return self._process != forks.process()

    @property
    def is_usable(self) -> bool:
        return self._transport is not None and self._loop.time() - self.idle_since < IDLE_S_MAX

    def ask(self, encoded: bytes) -> None:
        if self.answer.is_complete:
            self.answer, self._pieces, self._failure = Response(), [], None
        if self._transport is None:
            self._failure = Failure(Fault.LOST, "closed")
        else:
            self._transport.write(encoded)

    async def wait(self, what: _Until, until: float, clock: Clock | None = None) -> Failure | None:
        """Wait until the part `what` of the response has arrived, or until the time `until`. Return None
        on success. A timeout or cancellation closes the connection, unless `what` is `SOME` (a stream)."""
        is_there = self._is_there(what)
        if not is_there and self._failure is None:
            self._awaited, self._waiter = what, self._loop.create_future()
            if self._pieces:
                self._resume_reading()
            if clock is None or clock is self._loop:
                timer: Timer = self._loop.call_at(until, self._wake)
            else:
                timer = ResponseTimer(self._loop, until - clock.time(), self._wake)
            try:
                await self._waiter
            except BaseException:
                if what is not _Until.SOME:
                    self.close()
                raise
            finally:
                timer.cancel()
                self._waiter = None
            is_there = self._is_there(what)
        if is_there:
            return None
        if self._failure is not None:
            return self._failure
        if what is not _Until.SOME:
            self.close()
        return Failure(Fault.TIMED_OUT, "")

    def take(self) -> bytes:
        """Remove and return the part of the body that has arrived."""
        pieces, self._pieces = self._pieces, []
        self._resume_reading()
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def _resume_reading(self) -> None:
        if self._transport is not None and not self._transport.is_reading():
            self._transport.resume_reading()

    def close(self) -> None:
        # Do not abort in a forked child: that would remove the socket from the selector shared with the
        # parent.
        if self._transport is not None and not self.is_inherited:
            self._transport.abort()

    def _is_there(self, what: _Until) -> bool:
        answer = self.answer
        if what is _Until.HEAD:
            return answer.status > 0
        return answer.is_complete or (what is _Until.SOME and bool(self._pieces))

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
