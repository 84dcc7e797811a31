"""What the listeners of the etcd port and the Redis port share.

Both are `HttpServer`s, for its caps on connections, its deadlines, TLS and the orderly stop. Their
connections pass the bytes to another protocol.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final

from kvstore.base.http.connection import Connection
from kvstore.base.http.server import HttpServer
from kvstore.base.runtime.metrics import Metrics

KEEPALIVE_S: Final = 30
"""Connections may be idle for ever. After this time, TCP checks whether the peer's machine is still there."""


def export_connections(server: HttpServer, metrics: Metrics, port: str) -> None:
    connections = metrics.gauge(f"kv_{port.lower()}_connections", f"Open connections of the {port} port.")
    dropped = metrics.counter(
        f"kv_{port.lower()}_connections_dropped_total",
        f"Connections of the {port} port closed by a limit or an error.",
    )

    def fill() -> None:
        connections.of().value, dropped.of().value = server.connection_count, server.dropped

    metrics.on_scrape(fill)


class SideConnection(Connection):
    """The socket as another protocol uses it."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        with suppress(OSError):
            raw = transport.get_extra_info("socket")
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if hasattr(socket, "TCP_KEEPIDLE"):
                raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        super().connection_made(transport)

    def hold_input(self, is_held: bool) -> None:
        if transport := self._open_transport():
            (transport.pause_reading if is_held else transport.resume_reading)()

    def hang_up(self, *, is_dropped: bool) -> None:
        """Close once the peer has read what was written. Its further input is discarded."""
        self._server.dropped += is_dropped
        self._is_refusing = self.is_lingering = True
        if transport := self._open_transport():
            transport.resume_reading()
            try:
                self._close_after_answer()
            except OSError:
                transport.abort()

    def _open_transport(self) -> asyncio.Transport | None:
        """uvloop raises on the use of a closed transport, but reports the loss only in its next turn."""
        return None if self.transport is None or self.transport.is_closing() else self.transport
