"""Passes a peer's input after a WebSocket handshake (RFC 6455 4) to the handler, without parsing it as HTTP.

A handler accepts the handshake by streaming a 101 response. The connection closes when the response ends,
whatever its status.
"""

import asyncio
from collections.abc import Callable

from kvstore.base.http.parser import Head, HttpVersion11


def is_handshake(head: Head) -> bool:
    """Return whether an upgrade request is a WebSocket handshake: an HTTP/1.1 GET without a body."""
    headers = head.headers
    return (
        head.method == "GET"
        and head.version is HttpVersion11
        and headers.get("Upgrade", "").lower() == "websocket"
        and headers.get("Content-Length", "0") == "0"
        and "Transfer-Encoding" not in headers
    )


class Upgrade:
    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport: asyncio.Transport | None = transport
        self._early = b""
        """Input from before `start`. Reading is paused while there is any."""
        self._take: Callable[[bytes], None] | None = None
        self._on_stop: Callable[[], None] | None = None
        self._is_stopping = False

    def start(self, take: Callable[[bytes], None], on_stop: Callable[[], None]) -> None:
        """Call `take` with each piece of input. `on_stop` is called when the server wants to stop, and must
        bring the response to an end."""
        self._take, self._on_stop = take, on_stop
        early, self._early = self._early, b""
        if early:
            self.resume()
            take(early)
        if self._is_stopping:
            on_stop()

    def pause(self) -> None:
        if self._transport is not None:
            self._transport.pause_reading()

    def resume(self) -> None:
        if self._transport is not None:
            self._transport.resume_reading()

    # --- for the connection -----------------------------------------------------------------------

    def push(self, piece: bytes) -> None:
        if self._take is not None:
            self._take(piece)
        elif piece and self._transport is not None:
            self._early += piece
            self.pause()

    def stop(self) -> None:
        self._is_stopping = True
        if self._on_stop is not None:
            self._on_stop()

    def end(self) -> None:
        """Discard all further input."""
        self._transport = self._take = self._on_stop = None
