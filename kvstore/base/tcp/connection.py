"""The part of a client's connection that does not depend on its protocol."""

import asyncio
import math
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvstore.base.tcp.listener import Listener

KEEPALIVE_S: Final = 30
"""On a port without an idle timeout, TCP keepalive checks after this many idle seconds whether the peer is
still there."""


class Connection(asyncio.Protocol):
    """The base class of a client's connection. While it waits for its peer, it is listed in `Listener.slow`,
    and the listener enforces the deadline. It is *lingering* if it has sent its last response, and only
    discards input until it closes."""

    def __init__(self, listener: Listener) -> None:
        self.listener = listener
        self.transport: asyncio.Transport | None = None
        self.buffered_bytes = 0
        self.is_paused = False
        """Writing is paused, because the peer does not read what we wrote."""
        self.is_refusing = False
        """Further input is discarded, because a request was refused or the last request has arrived."""
        self.is_lingering = False
        self.is_slow = False
        """The connection is waiting for its peer."""
        self.may_be_abandoned = False
        """The peer has closed or half-closed the connection, and only reads are unanswered."""
        self.opened_s = 0.0
        self.since_s = 0.0
        """When the current wait for the peer, or the idle time, began."""
        self.unread_bytes = 0
        """The size of the write buffer at the time `since_s`. While writing is paused, comparing it with the
        present size shows how much the peer has read since."""
        self.address = ""
        self.client_name = ""
        """The common name of the peer's certificate, or empty."""
        self.is_tls = False
        self.plain_paths: frozenset[str] | None = None
        """The only paths allowed to a peer that uses plaintext on a TLS port. None allows all paths."""

    # --- events of the transport ------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport) or hasattr(transport, "write")
        self.transport = transport  # type: ignore[assignment]
        peer = transport.get_extra_info("peername")
        self.address = peer[0] if isinstance(peer, tuple) else ""
        if self.listener.limits.idle_s == math.inf:
            with suppress(OSError):
                raw = transport.get_extra_info("socket")
                raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                if hasattr(socket, "TCP_KEEPIDLE"):
                    raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        self.listener.admit(self)

    def connection_lost(self, error: BaseException | None) -> None:
        self.transport = None
        self.account(0)
        self.listener.forget(self)

    def pause_writing(self) -> None:
        self.is_paused = True
        if self.transport is not None:
            self.unread_bytes = self.transport.get_write_buffer_size()
            self.wait_for_peer()

    def resume_writing(self) -> None:
        self.is_paused = False
        self.stop_waiting_for_peer()
        if self.is_lingering:
            self._linger()

    # --- what a protocol tells the listener, and does for it --------------------------------------

    @property
    def is_idle(self) -> bool:
        raise NotImplementedError

    @property
    def is_in_transaction(self) -> bool:
        """Whether an idle connection has begun work that its peer cannot resume on a new one."""
        return False

    @property
    def awaits_first_request(self) -> bool:
        """Whether an idle connection has yet to be used."""
        return False

    @property
    def has_waiting_input(self) -> bool:
        """Whether input waits for its slice (`runtime/sliced_input.py`). The peer only seems idle then."""
        transport = self._open_transport()
        return transport is not None and transport.get_extra_info("has_waiting_input") is True

    @property
    def wait_limit_s(self) -> float:
        """How long the present wait for input may take."""
        return self.listener.limits.body_s

    def expire(self) -> None:
        """End the connection, because input has not arrived within `wait_limit_s`."""
        self.listener.drop(self)

    def refuse_busy(self) -> None:
        """Refuse a new connection, because the port is at a cap."""
        self.hang_up(is_dropped=True)

    def stop(self) -> None:
        """Called when the listener begins to stop. An idle connection stays open until `end_idle` is called,
        because closing it at once would lose a request that is in transit."""

    def end_idle(self) -> None:
        """Close the connection if it has no request in progress."""
        raise NotImplementedError

    # --- for protocols ----------------------------------------------------------------------------

    def wait_for_peer(self) -> None:
        self.since_s = self.listener.loop.time()
        self.is_slow = True
        self.listener.slow[self] = None

    def stop_waiting_for_peer(self) -> None:
        if self.is_slow and not self.is_paused:
            self.is_slow = False
            self.listener.slow.pop(self, None)

    def account(self, held_bytes: int) -> None:
        """Tell the listener how many bytes of input this connection now holds. If the port's total is then
        too high, the listener drops a connection, which may be this one."""
        listener = self.listener
        listener.buffered_bytes += held_bytes - self.buffered_bytes
        self.buffered_bytes = held_bytes
        if listener.buffered_bytes > listener.limits.buffered_bytes_max:
            listener.free_memory()

    def unread_now(self) -> int:
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    def hold_input(self, is_held: bool) -> None:
        if transport := self._open_transport():
            (transport.pause_reading if is_held else transport.resume_reading)()

    def hang_up(self, *, is_dropped: bool) -> None:
        """Close once the peer has read what was written. Its further input is discarded."""
        self.listener.dropped += is_dropped
        self.is_refusing = self.is_lingering = True
        if transport := self._open_transport():
            transport.resume_reading()
            self._half_close(transport)

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def _half_close(self, transport: asyncio.Transport) -> None:
        """Closing with unread input would reset the connection and destroy the response in transit (RFC 9112
        9.6). So linger: half-close, and discard input for a while after the response is sent."""
        try:
            if transport.can_write_eof():
                transport.write_eof()
        except OSError:  # asyncio's own loop raises if the peer has reset the connection.
            transport.abort()
            return
        transport.set_write_buffer_limits(0)
        if not self.is_paused:
            self._linger()

    def _linger(self) -> None:
        self.stop_waiting_for_peer()
        self.since_s = self.listener.loop.time()
        self.listener.linger(self)

    def _open_transport(self) -> asyncio.Transport | None:
        """Return the transport, or None if it is closing or gone. The check is needed because uvloop raises
        on the use of a closed transport, but calls `connection_lost` only in the next turn of the loop."""
        return None if self.transport is None or self.transport.is_closing() else self.transport
