"""Connections of the blocking client: requests, streams, and what their failures mean."""

from __future__ import annotations

import os
import select
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, WeakSet

from kvstore import forks
from kvstore.client.exchange import Failure, Fault, Open, Reply, Send
from kvstore.client.http1 import Response, describe_error, encode

if TYPE_CHECKING:
    from kvstore.client.resolver import Resolver
    from kvstore.tls.client import ClientTls

CONNECT_S_MAX = 1.0
IDLE_CONNECTIONS_MAX = 8
"""Kept per node; more may be in use at a time."""
IDLE_S_MAX = 60.0
"""A connection idle for longer is not used again: the server closes them after 75 s."""
RECEIVED_BYTES_MAX = 1 << 18
MOMENT_S = 0.001
"""A deadline that has passed leaves time to take what is there."""


class Pool:
    """Kept-alive connections per node. One that failed or was left in the middle is never kept."""

    def __init__(self, tls: ClientTls | None = None, token: str | None = None) -> None:
        self._tls = tls
        self._token = token
        self._idle: dict[str, list[_Connection]] = {}
        self._streams: WeakSet[Stream] = WeakSet()
        self._sockets: WeakKeyDictionary[socket.socket, Any] = WeakKeyDictionary()
        """Each with its local address."""
        self._resolver: Resolver | None = None
        self._lock = threading.RLock()
        """Reentrant: a signal's handler may send something while the thread that it interrupts is here."""
        self.is_closed = False
        _pools.add(self)

    def close(self) -> None:
        with self._lock:
            self.is_closed = True
            idle, self._idle = self._idle, {}
            streams = list(self._streams)
        for stream in streams:
            stream.close()
        for connections in idle.values():
            for connection in connections:
                connection.close()

    def abandon(self) -> None:
        """Let go of all connections without a word to the other end, which is the parent's."""
        for held, address in list(self._sockets.items()):
            with suppress(OSError):
                # A child that has closed all its files may use the number for something else by now.
                if held.getsockname() == address:
                    os.close(held.detach())
            with suppress(OSError):
                held.detach()
        self._sockets.clear()

    def exchange(self, send: Send) -> Reply | Failure:
        deadline = time.monotonic() + send.timeout_s
        connection = self._ask(send, deadline)
        return connection if isinstance(connection, Failure) else self._read(send, connection, deadline)

    def open(self, opening: Open) -> tuple[Reply | Failure, Stream | None]:
        """Return the answer's head and, if its status is 200, the stream of its body."""
        deadline = time.monotonic() + opening.timeout_s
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

    def _ask(self, effect: Send | Open, deadline: float) -> _Connection | Failure:
        """Send a request, and wait for the head of its answer."""
        encoded = encode(effect.request, effect.address, self._token)
        if self.is_closed:
            return Failure(Fault.NOT_SENT, "the client is closed")
        connection = self._take(effect.address)
        if connection is None:
            try:
                connection = self._connect(effect.address, min(CONNECT_S_MAX, effect.timeout_s))
            except OSError as error:
                return Failure(Fault.NOT_SENT, describe_error(error))
        try:
            connection.ask(encoded, deadline)
            while not connection.answer.status:
                connection.receive(deadline)
            return connection
        except (OSError, ValueError) as error:
            connection.close()
            if self._tls is not None and self._tls.is_refusal(error):
                return Failure(Fault.NOT_SENT, describe_error(self._tls.readable(error)))
            return _failure(error, effect.timeout_s)
        except BaseException:
            connection.close()
            raise

    def _read(self, effect: Send | Open, connection: _Connection, deadline: float) -> Reply | Failure:
        """The whole answer."""
        answer, pieces = connection.answer, [connection.take()]
        try:
            while not answer.is_complete:
                connection.receive(deadline)
                pieces.append(connection.take())
        except (OSError, ValueError) as error:
            connection.close()
            return _failure(error, effect.timeout_s)
        except BaseException:
            connection.close()
            raise
        self._recycle(effect.address, connection)
        return Reply(answer.status, answer.headers, b"".join(pieces))

    def _connect(self, address: str, timeout_s: float) -> _Connection:
        """Look the name up and try all that it stands for, within the time limit. Raises OSError."""
        deadline = time.monotonic() + timeout_s
        host, _, port = address.rpartition(":")
        addresses = self._resolve(host.strip("[]"), int(port), timeout_s)
        failure = OSError("its name stands for no address")
        for number, (family, kind, protocol, _, address_info) in enumerate(addresses):
            made = socket.socket(family, kind, protocol)
            try:
                made.settimeout(max(0.001, (deadline - time.monotonic()) / (len(addresses) - number)))
                made.connect(address_info)
                made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self._tls is not None:
                    made = self._tls.wrap(made, host.strip("[]"))
                self._sockets[made] = made.getsockname()
            except OSError as error:
                failure = error if self._tls is None else self._tls.readable(error)
                made.close()
                continue
            return _Connection(made)
        raise failure

    def _resolve(self, host: str, port: int, timeout_s: float) -> list[Any]:
        with suppress(OSError):  # it is a name
            return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
        with self._lock:
            if self._resolver is None:
                from kvstore.client.resolver import Resolver  # one-shot commands start faster

                self._resolver = Resolver()
        try:
            return self._resolver.look_up(host, port).result(timeout_s)
        except TimeoutError:
            raise TimeoutError("the look-up of its name takes too long") from None

    def _take(self, address: str) -> _Connection | None:
        oldest = time.monotonic() - IDLE_S_MAX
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
        """A connection that has been answered: it is kept if it can be used again."""
        if not connection.answer.is_last:
            connection.idle_since = time.monotonic()
            with self._lock:
                idle = self._idle.setdefault(address, [])
                if not self.is_closed and len(idle) < IDLE_CONNECTIONS_MAX:
                    idle.append(connection)
                    return
        connection.close()


_pools: WeakSet[Pool] = WeakSet()


def _abandon_pools() -> None:
    """A child that never makes a call would keep its parent's connections open after the parent's end."""
    for pool in list(_pools):
        pool.abandon()


forks.in_each_child(_abandon_pools)


class _Connection:
    """One request at a time."""

    def __init__(self, made: socket.socket) -> None:
        self.answer = Response()
        self.idle_since = 0.0
        self._socket = made
        self._process = forks.process()
        self._piece = b""
        """Of the body, not taken yet."""

    @property
    def is_readable(self) -> bool:
        """An idle connection with something to read was closed by the server, or is out of step."""
        if not hasattr(select, "poll"):  # Windows, whose `select` takes sockets of any number
            return bool(select.select([self._socket], [], [], 0)[0])
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        return bool(poll.poll(0))

    def ask(self, encoded: bytes, deadline: float) -> None:
        self.answer = Response()
        self._allow(deadline)
        self._socket.sendall(encoded)

    def receive(self, deadline: float) -> None:
        """Wait for more. Raises TimeoutError, which loses nothing, and what says that no more will come."""
        self._allow(deadline)
        data = self._socket.recv(RECEIVED_BYTES_MAX)
        if data:
            self._piece += self.answer.feed(data)
            return
        self.answer.end()
        if not self.answer.is_complete:
            raise ConnectionResetError("closed")

    def take(self) -> bytes:
        """What has come of the body."""
        piece, self._piece = self._piece, b""
        return piece

    def _allow(self, deadline: float) -> None:
        """Let the next call of the socket wait until the deadline."""
        self._socket.settimeout(max(MOMENT_S, deadline - time.monotonic()))

    def close(self) -> None:
        """Wakes up who reads, too."""
        if self._process != forks.process():  # a shutdown would end it for the parent as well
            return
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class Stream:
    """The body of an answer that is still being sent. One thread reads; any thread may close it."""

    def __init__(self, connection: _Connection, recycle: Callable[[], None]) -> None:
        self._connection: _Connection | None = connection
        self._recycle = recycle

    def receive(self, timeout_s: float) -> bytes | Failure:
        """Return some bytes, b"" at the end. Running out of time loses nothing."""
        connection, deadline = self._connection, time.monotonic() + timeout_s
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
        except TimeoutError:
            return Failure(Fault.TIMED_OUT, f"nothing for {timeout_s:.3g} s")
        except (OSError, ValueError) as error:
            return Failure(Fault.LOST, describe_error(error))

    def close(self) -> None:
        """Drop the connection, unless all has been read. A reader wakes up."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _failure(error: BaseException, timeout_s: float) -> Failure:
    if isinstance(error, TimeoutError):
        return Failure(Fault.TIMED_OUT, f"after {timeout_s:.3g} s")
    if isinstance(error, ValueError):
        return Failure(Fault.GARBLED, str(error))
    return Failure(Fault.LOST, describe_error(error))
