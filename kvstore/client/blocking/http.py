"""The connection pool of the blocking client. It turns socket errors into `Failure`s."""

import errno
import os
import select
import socket
import threading
from collections.abc import Callable, Generator
from itertools import product
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

from kvstore.base import forks
from kvstore.base.forks import now_s
from kvstore.base.interruptions import SafeLock, ignoring, is_from_signal
from kvstore.client.transport.exchange import (
    CLOSED,
    QUIET,
    REJECTED,
    Failure,
    Fault,
    Open,
    Pending,
    Reply,
    Send,
)
from kvstore.client.transport.http1 import Response, describe_error, encode

if TYPE_CHECKING:
    from kvstore.base.tls.client import ClientTls
    from kvstore.client.transport.resolver import Resolver


CONNECT_S_MAX = 1.0
LOOK_UPS_S = 0.25
"""How long all calls of a client together wait for the look-ups of probes, so silent DNS costs this once."""
IDLE_CONNECTIONS_MAX = 8
"""The number of idle connections that are kept per node. More may be in use."""
IDLE_S_MAX = 60.0
"""A connection that was idle for longer is not reused, because the server closes it after 75 s."""
RECEIVED_BYTES_MAX = 1 << 18
MOMENT_S = 0.001
"""The minimum socket timeout, so that data that has already arrived is read even after the deadline."""


class Pool:
    """Keep-alive connections to each node. A connection that failed or has unread data is never reused."""

    def __init__(self, tls: ClientTls | None = None, token: Callable[[], str | None] = lambda: None) -> None:
        self._tls = tls
        self._token = token
        self._idle: dict[str, list[_Connection]] = {}
        self._streams: WeakSet[Stream] = WeakSet()
        self._sockets: WeakKeyDictionary[socket.socket, Any] = WeakKeyDictionary()
        """Maps each open socket to its local address."""
        self._resolver: Resolver | None = None
        self._look_ups_left_s = LOOK_UPS_S
        self._lock = SafeLock(threading.RLock())
        """Reentrant, so that a signal handler can send a request while the interrupted thread holds the
        lock."""
        self.is_closed = False
        _pools.add(self)

    def close(self) -> None:
        """Close the idle connections and the streams, and wake the threads that wait for a response."""
        with self._lock:
            self.is_closed = True
            sockets = list(self._sockets)
            idle, self._idle = self._idle, {}
            streams = list(self._streams)
        for each in sockets:
            with ignoring(OSError):
                # Use the plain socket's `shutdown`. That of an SSLSocket first turns encryption off, while
                # another thread may still be sending.
                plain: Any = each if self._tls is None else super(type(each), each)
                plain.shutdown(socket.SHUT_RDWR)
        for stream in streams:
            stream.close()
        for connections in idle.values():
            while connections:  # An interrupted `_take` may still have this list.
                connections.pop().close()

    def abandon(self) -> None:
        """In a forked child, close the inherited sockets without shutting down the parent's connections."""
        for held, address in list(self._sockets.items()):
            with ignoring(OSError):
                # A child that has closed all its files may have reused the descriptor.
                if held.getsockname() == address:
                    os.close(held.detach())
            with ignoring(OSError):
                held.detach()
        self._sockets.clear()

    def exchange(self, send: Send) -> Reply | Failure:
        deadline = now_s() + send.timeout_s
        connection = self._ask(send, deadline, send.pending)
        return connection if isinstance(connection, Failure) else self._read(send, connection, deadline)

    def open(self, opening: Open) -> tuple[Reply | Failure, Stream | None]:
        """Send a request. Return the status and headers and, if the status is 200, the stream of the body."""
        deadline = now_s() + opening.timeout_s
        connection = self._ask(opening, deadline)
        if isinstance(connection, Failure):
            return connection, None
        if connection.answer.status != 200:
            return self._read(opening, connection, deadline), None
        stream = Stream(connection, lambda: self._recycle(opening.address, connection))
        with self._lock:
            self._streams.add(stream)
        if self.is_closed:
            stream.close()
        return Reply(200, connection.answer.headers, b""), stream

    def poll(self, send: Send) -> Generator[bool, None, Reply | Failure]:
        """Send a short request on a new connection, and return the head of the response. Yields True instead
        of blocking. Each wait has its own timeout, because the caller may come back much later."""
        host, _, port = send.address.rpartition(":")
        host, failure = host.strip("[]"), REJECTED
        try:
            if not (addresses := _numeric(host, int(port))):
                look_up = self._names().current(host, is_fresh=True)
                addresses = yield from self._retry(lambda: look_up.poll(int(port)), CONNECT_S_MAX)
        except OSError as error:
            return _probe_failure(error)
        for each, name in product(addresses, self._tls.server_names(host) if self._tls else [host]):
            try:
                return (yield from self._poll_at(each, name, send))
            except (OSError, ValueError) as error:
                failure = _probe_failure(error)
        return failure

    def wait_for_look_ups(self, limit_s: float) -> None:
        """Let the threads that `poll` has started end. One that wakes while uWSGI forks hangs the worker."""
        if self._resolver is not None and (limit_s := min(limit_s, self._look_ups_left_s)) > 0:
            waited_s = self._resolver.join_fresh(now_s() + limit_s)
            self._look_ups_left_s -= waited_s

    def _poll_at(self, resolved: Any, host: str, send: Send) -> Generator[bool, None, Reply]:
        made = socket.socket(*resolved[:3])
        try:
            made.setblocking(False)
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with ignoring(BlockingIOError):
                made.connect(resolved[4])
            self._register(made)
            yield from self._retry(lambda: _check_connected(made), CONNECT_S_MAX)
            if self._tls is not None:
                made = secure = self._tls.wrap(made, host)
                self._register(made)
                yield from self._retry(secure.do_handshake, send.timeout_s)
            # One `send` is enough, because the request fits into the new socket's empty buffer.
            made.send(encode(send.request, send.address, self._token()))
            answer = Response()
            while not answer.status:
                piece = yield from self._retry(lambda: made.recv(RECEIVED_BYTES_MAX), send.timeout_s)
                if not piece:
                    raise ConnectionResetError("closed")
                answer.feed(piece)
            return Reply(answer.status, answer.headers, b"")
        finally:
            made.close()

    def _retry[T](self, attempt: Callable[[], T], timeout_s: float) -> Generator[bool, None, T]:
        deadline = now_s() + timeout_s
        while True:
            with ignoring(BlockingIOError, *(self._tls.WOULD_BLOCK if self._tls else ())):
                return attempt()
            if now_s() > deadline:
                raise TimeoutError("timed out")
            yield True

    def _register(self, made: socket.socket) -> None:
        with self._lock:
            self._sockets[made] = made.getsockname()

    def _ask(
        self, effect: Send | Open, deadline: float, pending: Pending | None = None
    ) -> _Connection | Failure:
        """Send a request, and wait for the head of its response."""
        encoded = encode(effect.request, effect.address, self._token())
        resumed: _Connection | None = pending.take() if pending else None
        is_fresh = "Connection" in effect.request.headers
        connection = resumed or (None if is_fresh else self._take(effect.address))
        if connection is None:
            if self.is_closed:
                return CLOSED
            try:
                connection = self._connect(effect.address, min(CONNECT_S_MAX, effect.timeout_s), is_fresh)
            except OSError as error:
                _raise_if_interruption(error)
                return Failure(Fault.NOT_SENT, describe_error(error))
        if self.is_closed and resumed is None:
            connection.close()
            return CLOSED
        try:
            if resumed is None:
                connection.ask(encoded, deadline)
            if pending and now_s() + pending.quiet_s < deadline and connection.is_quiet_for(pending.quiet_s):
                pending.connection = connection
                return QUIET
            while not connection.answer.status:
                connection.receive(deadline)
            return connection
        except (OSError, ValueError) as error:
            connection.close()
            _raise_if_interruption(error)
            if self._tls is not None and self._tls.is_refusal(error):
                return Failure(Fault.NOT_SENT, describe_error(self._tls.readable(error)))
            return _failure(error)
        except BaseException:
            connection.close()
            raise

    def _read(self, effect: Send | Open, connection: _Connection, deadline: float) -> Reply | Failure:
        """Read the rest of the response."""
        answer, pieces = connection.answer, [connection.take()]
        try:
            while not answer.is_complete:
                connection.receive(deadline)
                pieces.append(connection.take())
        except (OSError, ValueError) as error:
            connection.close()
            _raise_if_interruption(error)
            return _failure(error)
        except BaseException:
            connection.close()
            raise
        self._recycle(effect.address, connection)
        return Reply(answer.status, answer.headers, b"".join(pieces))

    def _connect(self, address: str, timeout_s: float, is_fresh: bool) -> _Connection:
        """Resolve the host and try each of its addresses, all within the timeout. Raises OSError."""
        deadline = now_s() + timeout_s
        host, _, port = address.rpartition(":")
        host = host.strip("[]")
        addresses = self._resolve(host, int(port), timeout_s, is_fresh)
        failure = OSError("its name stands for no address")
        names = self._tls.server_names(host) if self._tls else [host]
        for (number, (family, kind, protocol, _, address_info)), name in product(enumerate(addresses), names):
            made = socket.socket(family, kind, protocol)
            try:
                made.settimeout(max(0.001, (deadline - now_s()) / (len(addresses) - number)))
                made.connect(address_info)
                made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self._tls is not None:
                    made = self._tls.wrap(made, name)
                self._register(made)
            except OSError as error:
                failure = error if self._tls is None else self._tls.readable(error)
                made.close()
                _raise_if_interruption(error)
                continue
            return _Connection(made)
        raise failure

    def _resolve(self, host: str, port: int, timeout_s: float, is_fresh: bool) -> list[Any]:
        return _numeric(host, port) or self._names().addresses(host, port, timeout_s, is_fresh=is_fresh)

    def _names(self) -> Resolver:
        with self._lock:
            if self._resolver is None:
                from kvstore.client.transport.resolver import (
                    Resolver,  # late, so that one-shot commands start faster
                )

                self._resolver = Resolver()
        return self._resolver

    def _take(self, address: str) -> _Connection | None:
        oldest = now_s() - IDLE_S_MAX
        while True:
            with self._lock:
                idle = self._idle.get(address)
                connection = idle.pop() if idle else None
            if connection is None:
                return None
            if connection.idle_since >= oldest and not connection.is_readable:
                return connection
            connection.close()

    def _recycle(self, address: str, connection: _Connection) -> None:
        """Return a connection to the pool after a complete response, or close it if it cannot be reused."""
        if connection.answer.is_misdirected:
            while idle_one := self._take(address):
                idle_one.close()
        elif not connection.answer.is_last:
            connection.idle_since = now_s()
            with self._lock:
                idle = self._idle.setdefault(address, [])
                if not self.is_closed and len(idle) < IDLE_CONNECTIONS_MAX:
                    idle.append(connection)
                    return
        connection.close()


_pools: WeakSet[Pool] = WeakSet()


def _abandon_pools() -> None:
    """Close all inherited sockets right after a fork. Otherwise a child that makes no call would keep its
    parent's connections open after the parent exits."""
    for pool in list(_pools):
        pool.abandon()


forks.in_each_child(_abandon_pools)


class _Connection:
    """A connection that carries one request at a time."""

    def __init__(self, made: socket.socket) -> None:
        self.answer = Response()
        self.idle_since = 0.0
        self._socket = made
        self._process = forks.process()
        self._piece = b""
        """The part of the body that has not been taken yet."""

    @property
    def is_readable(self) -> bool:
        """Whether the socket has data or was closed by the server. If an idle connection is readable, it
        cannot be reused."""
        if not hasattr(select, "poll"):  # Windows, where `select` accepts any descriptor
            return bool(select.select([self._socket], [], [], 0)[0])
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return bool(poll.poll(0))

    def ask(self, encoded: bytes, deadline: float) -> None:
        self.answer = Response()
        self._allow(deadline)
        self._socket.sendall(encoded)

    def receive(self, deadline: float) -> None:
        """Wait for more data. Raises TimeoutError, after which the call can be repeated, or another OSError
        or a ValueError if the response is broken."""
        self._allow(deadline)
        data = self._socket.recv(RECEIVED_BYTES_MAX)
        if data:
            self._piece += self.answer.feed(data)
            return
        self.answer.end()
        if not self.answer.is_complete:
            raise ConnectionResetError("closed")

    def is_quiet_for(self, seconds: float) -> bool:
        try:
            self.receive(now_s() + seconds)
        except TimeoutError as error:
            _raise_if_interruption(error)
            return True
        return False

    def take(self) -> bytes:
        """Remove and return the part of the body that has arrived."""
        piece, self._piece = self._piece, b""
        return piece

    def _allow(self, deadline: float) -> None:
        """Set the socket's timeout to the time until the deadline."""
        self._socket.settimeout(max(MOMENT_S, deadline - now_s()))

    def close(self) -> None:
        """Close the socket, and wake up any thread that is reading from it."""
        if self._process != forks.process():  # a shutdown would also end the parent's connection
            return
        with ignoring(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class Stream:
    """The body of a response that is still arriving. One thread reads; any thread may close it."""

    def __init__(self, connection: _Connection, recycle: Callable[[], None]) -> None:
        self._connection: _Connection | None = connection
        self._recycle = recycle

    def receive(self, timeout_s: float) -> bytes | Failure:
        """Return some bytes, or b"" at the end. No data is lost on a timeout."""
        connection, deadline = self._connection, now_s() + timeout_s
        if connection is None:
            return b""
        try:
            while True:
                piece = connection.take()
                if connection.answer.is_complete:
                    self._connection = None
                    self._recycle()
                if piece or connection.answer.is_complete:
                    return piece
                connection.receive(deadline)
        except TimeoutError as error:
            _raise_if_interruption(error)
            return Failure(Fault.TIMED_OUT, f"nothing for {timeout_s:.3g} s")
        except (OSError, ValueError) as error:
            _raise_if_interruption(error)
            return Failure(Fault.LOST, describe_error(error))

    def close(self) -> None:
        """Close the connection, unless the entire body has been read. A reading thread wakes up."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _numeric(host: str, port: int) -> list[Any]:
    """Empty if the host is a name, not an IP address."""
    with ignoring(OSError):
        return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
    return []


def _check_connected(made: socket.socket) -> None:
    """Raises BlockingIOError while the socket is connecting, and another OSError if that has failed."""
    if number := made.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(number, os.strerror(number))
    with ignoring(OSError):
        made.getpeername()
        return
    raise BlockingIOError


def _probe_failure(error: Exception) -> Failure:
    _raise_if_interruption(error)
    # A host of the local network is reported as unreachable after some seconds of silence.
    is_silent = isinstance(error, TimeoutError) or getattr(error, "errno", None) == errno.EHOSTUNREACH
    return Failure(Fault.TIMED_OUT, describe_error(error)) if is_silent else REJECTED


def _raise_if_interruption(error: Exception) -> None:
    """A program's time limit often raises TimeoutError, as a socket does. The error of a socket has an
    error number, or says "timed out"."""
    is_foreign = isinstance(error, TimeoutError) and error.errno is None and "timed out" not in str(error)
    if is_foreign or is_from_signal(error):
        raise error


def _failure(error: BaseException) -> Failure:
    if isinstance(error, TimeoutError):
        return Failure(Fault.TIMED_OUT, "")
    if isinstance(error, ValueError):
        return Failure(Fault.GARBLED, str(error))
    return Failure(Fault.LOST, describe_error(error))
