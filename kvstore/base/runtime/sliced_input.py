"""Handles the input of a port's connections in slices, even if thousands have input at the same moment.

A *slice* is the time that input may take in one turn of the event loop. Once it is used up, a connection
reads only a few bytes, and stops reading until those have had their turn. The rest of its input, and any end
of file, wait in the kernel.

In a crowd most connections are new, and must not hold up the established ones. So three kinds of read take
turns: first reads, which have the costly part of a TLS handshake; reads of young connections; and reads of
settled ones. Each kind has one queue for long input and one for short input, so that a get does not wait
behind a crowd's large values.
"""

import asyncio
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

from kvstore.base.runtime.protocols import Runtime
from kvstore.base.runtime.turns import Backlog

READ_BYTES: Final = 256_000
HELD_BYTES: Final = 4096
SETTLED_READS: Final = 16
"""A connection is settled after this many reads."""
FEW_CONNECTIONS: Final = 2048
"""While a port has at most this many connections, a connection that has settled leaves the slices for good,
because they cost its caller up to a third of its rate."""


class SlicedInput:
    """What the connections of one port share."""

    def __init__(self, runtime: Runtime, connection_count: Callable[[], int] = lambda: sys.maxsize) -> None:
        """A connection that may bring many callers' requests in one turn must count as that many."""
        self.connection_count = connection_count
        self.call_soon = runtime.call_soon
        self.now = runtime.now
        self.backlog = Backlog(runtime)
        self.buffer = memoryview(bytearray(READ_BYTES))
        self.waited_s = 0.0
        """How long the input that is being handled has waited for its turn."""

    def wrap(self, protocol: asyncio.Protocol) -> SlicedTransport:
        return SlicedTransport(protocol, self)


class SlicedTransport(asyncio.Transport, asyncio.BufferedProtocol):
    """Stands between a socket's transport and `protocol`."""

    def __init__(self, protocol: asyncio.Protocol, shared: SlicedInput) -> None:
        self._protocol = protocol
        self._shared = shared
        self._backlog = shared.backlog
        self._socket = cast("asyncio.Transport", None)  # set by connection_made
        self._held = b""
        self._held_since_s = 0.0
        self._read_count = 0
        self._long_through = 0
        """Reads up to this number count as long. That includes the read after a long one, because it may be
        the end of a large request."""
        self._is_paused = False

    # --- from the socket --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        socket = self._socket = cast("asyncio.Transport", transport)
        # Each answer needs these two, so they skip this object.
        self.write, self.is_closing = socket.write, socket.is_closing  # type: ignore[method-assign]
        self._protocol.connection_made(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._shared.buffer if self._backlog.has_time else self._shared.buffer[:HELD_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        shared, backlog = self._shared, self._backlog
        received, now_s = shared.buffer[:nbytes].tobytes(), shared.now()
        self._read_count += 1
        if nbytes >= HELD_BYTES:
            self._long_through = self._read_count + 1
        if backlog.has_time:
            self._protocol.data_received(received)
            backlog.charge(now_s)
            if self._read_count >= SETTLED_READS and shared.connection_count() <= FEW_CONNECTIONS:
                shared.call_soon(self._leave)
        else:
            self._held, self._held_since_s = received, now_s
            self._socket.pause_reading()
            self._queue()

    def _leave(self) -> None:
        if self.is_reading() and not self._held:
            # uvloop chooses how to read when it starts to.
            self._socket.pause_reading()
            self._socket.set_protocol(self._protocol)
            self._socket.resume_reading()

    def _queue(self) -> None:
        age = (self._read_count > 1) + (self._read_count >= SETTLED_READS)
        self._backlog.add(self._deliver, (age, self._read_count <= self._long_through))

    def _deliver(self) -> None:
        if self._held and not (self._is_paused or self.is_closing()):
            held, self._held, shared = self._held, b"", self._shared
            if len(held) == HELD_BYTES:
                # Complete the read, or a long request would advance by only this much in each round.
                with suppress(OSError):
                    held += os.read(self.get_extra_info("socket").fileno(), READ_BYTES - HELD_BYTES)
            self._socket.resume_reading()
            shared.waited_s = shared.now() - self._held_since_s
            self._protocol.data_received(held)
            shared.waited_s = 0.0

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        # Dropping the protocol breaks a reference cycle, so that both are freed at once.
        protocol, self._protocol = self._protocol, asyncio.Protocol()
        protocol.connection_lost(error)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    # --- from the protocol ------------------------------------------------------------------------

    def pause_reading(self) -> None:
        self._is_paused = True
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        was_paused, self._is_paused = self._is_paused, False
        if not self._held:
            self._socket.resume_reading()
        elif was_paused:
            self._queue()

    def is_reading(self) -> bool:
        return not (self._is_paused or self.is_closing())

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)
        if self._socket.get_protocol() is not self:
            self._socket.set_protocol(protocol)

    def can_write_eof(self) -> bool:
        return self._socket.can_write_eof()

    def write_eof(self) -> None:
        self._socket.write_eof()

    def close(self) -> None:
        self._socket.close()

    def abort(self) -> None:
        self._socket.abort()

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "has_waiting_input":
            return bool(self._held) and self.is_reading()
        return self._socket.get_extra_info(name, default)
