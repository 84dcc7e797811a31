"""Saves a response that a backend sent before it had read the whole request, such as a 413.

Such a backend closes with unread input, which resets the connection. If the event loop learns of that from a
write, it closes the socket without reading the response that waits there.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

READ_BYTES: Final = 65_536

_tls_inputs: WeakKeyDictionary[ssl.SSLObject, ssl.MemoryBIO] = WeakKeyDictionary()


class SpareSocket:
    """A duplicate of a transport's socket. The connection lasts until it is closed too. Raises: OSError."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._tls: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        self._socket: socket.socket = transport.get_extra_info("socket").dup()

    def unread(self) -> bytes:
        """Return the plaintext that the lost transport has not read."""
        received = b"".join(_pieces(self._socket.recv))
        if self._tls is None:
            return received
        _tls_inputs[self._tls].write(received)
        return b"".join(_pieces(self._tls.read))

    def close(self) -> None:
        self._socket.close()


def with_known_inputs(context: ssl.SSLContext) -> ssl.SSLContext:
    """Let `SpareSocket` decrypt for this context. It needs the input buffers, which event loops hide."""

    def wrap_bio(incoming: ssl.MemoryBIO, *arguments: Any, **options: Any) -> ssl.SSLObject:
        tls = ssl.SSLContext.wrap_bio(context, incoming, *arguments, **options)
        _tls_inputs[tls] = incoming
        return tls

    context.wrap_bio = wrap_bio  # type: ignore[method-assign]
    return context


def _pieces(read: Callable[[int], bytes]) -> Iterator[bytes]:
    with suppress(OSError):
        while piece := read(READ_BYTES):
            yield piece
