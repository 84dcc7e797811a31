"""The server side of a connection that is either TLS or plaintext, depending on its first byte.

`ServerTransport` sits between the socket's transport and the server's protocol, and behaves like a plain
transport: one call for all data that arrived together, half-close, and no task or timer. The event loops' own
TLS cannot look at the first byte or half-close, and needs a task or timer per connection.
"""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import Any, Final, cast

HANDSHAKE: Final = 0x16
"""The first byte of every TLS connection. No HTTP request starts with it."""
RECORD_BYTES_MAX: Final = 16_384
_INVALID_RECORD: Final = b"\x17\x03\x03\x00\x20" + bytes(32)


class _PendingClose(Enum):
    """A close that the server requested before the handshake was done, to be carried out after it."""

    NONE = 0
    HALF = 1
    FULL = 2


class ServerTransport(asyncio.Transport, asyncio.Protocol):
    """Wraps an accepted socket: decrypts and encrypts if the peer uses TLS, and passes plaintext through.

    `protocol` gets `connection_made` before the handshake, so that its limits and deadlines cover the
    handshake too. `on_plain` is called before the first data of a peer without TLS is delivered, `on_failure`
    when the handshake fails, and `on_certificate` with the peer's certificate once that is verified."""

    def __init__(
        self,
        protocol: asyncio.Protocol,
        context: ssl.SSLContext,
        on_plain: Callable[[], None] = lambda: None,
        on_failure: Callable[[str, ssl.SSLError], None] = lambda address, error: None,
        on_certificate: Callable[[dict[str, Any], bytes], None] = lambda certificate, der: None,
    ) -> None:
        super().__init__()
        self._protocol = protocol
        self._context = context
        self._on_plain = on_plain
        self._on_failure = on_failure
        self._on_certificate = on_certificate
        self._socket: asyncio.Transport = cast("asyncio.Transport", None)  # set by connection_made
        self._tls: ssl.SSLObject | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._is_established = False
        """The handshake is done or the peer uses plaintext, so writes can be sent."""
        self._unsent: list[bytes] = []
        self._pending_close = _PendingClose.NONE
        self._ignores_input = False
        """All further input is discarded."""
        self._stays_half_open = False

    # --- from the socket --------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # A cast instead of `isinstance`, because uvloop's transports are not subclasses of asyncio's.
        self._socket = cast("asyncio.Transport", transport)
        self._protocol.connection_made(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._protocol.connection_lost(error)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def data_received(self, data: bytes) -> None:
        if self._ignores_input:
            return
        if self._tls is None:
            if self._is_established or data[0] != HANDSHAKE:
                self._take_plain(data)
                return
            self._tls = self._context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._incoming.write(data)
        try:
            if not self._is_established and not self._handshake(self._tls):
                return
            content, is_over = self._decrypted(self._tls)
        except ssl.SSLError as error:
            self._fail(error)
            return
        self._flush()
        if content:
            self._protocol.data_received(content)
        if is_over:
            self._ignores_input = True
            self._stays_half_open = bool(self._protocol.eof_received())
            if not self._stays_half_open:
                self.close()

    def eof_received(self) -> bool:
        if self._tls is None or (self._is_established and not self._ignores_input):
            return bool(self._protocol.eof_received())
        return self._stays_half_open

    def _take_plain(self, data: bytes) -> None:
        if not self._is_established:
            self._on_plain()
            self._establish()
        self._protocol.data_received(data)

    def _handshake(self, tls: ssl.SSLObject) -> bool:
        try:
            tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return False
        self._flush()
        certificate = tls.getpeercert()
        if certificate:
            self._on_certificate(certificate, tls.getpeercert(binary_form=True) or b"")
        self._establish()
        return True

    def _decrypted(self, tls: ssl.SSLObject) -> tuple[bytes, bool]:
        """Return the plaintext of all complete TLS records, and whether the peer has ended its stream."""
        pieces: list[bytes] = []
        try:
            while self._incoming.pending or tls.pending():
                piece = tls.read(RECORD_BYTES_MAX)
                if not piece:
                    return b"".join(pieces), True
                pieces.append(piece)
        except ssl.SSLWantReadError:
            pass
        return pieces[0] if len(pieces) == 1 else b"".join(pieces), False

    def _establish(self) -> None:
        """Mark the connection as established, and carry out the writes and the close that waited for it."""
        self._is_established = True
        unsent, self._unsent = self._unsent, []
        for data in unsent:
            self.write(data)
        if self._pending_close is _PendingClose.HALF:
            self.write_eof()
        elif self._pending_close is _PendingClose.FULL:
            self.close()

    def _fail(self, error: ssl.SSLError) -> None:
        self._ignores_input = True
        self._flush()  # sends the TLS alert with the reason
        if not self._is_established:
            peer = self._socket.get_extra_info("peername")
            self._on_failure(peer[0] if isinstance(peer, tuple) else "", error)
            # Only half-close: a full close with unread input would reset the connection before the peer has
            # read the alert.
            self._close_half()
            return
        self._socket.close()

    # The next two methods check `is_closing`, because uvloop raises on a write to a closed socket but calls
    # `connection_lost` only in its next iteration.

    def _flush(self) -> None:
        if self._outgoing.pending and not self._socket.is_closing():
            self._socket.write(self._outgoing.read())

    def _close_half(self) -> None:
        try:
            if not self._socket.is_closing():
                self._socket.write_eof()
        except OSError:  # asyncio's own loop raises if the peer has reset the connection.
            self._socket.abort()

    # --- from the server --------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if not self._is_established:
            self._unsent.append(bytes(data))
        elif self._tls is None:
            self._socket.write(data)
        elif data:
            try:
                written = self._tls.write(data)
                while written < len(data):
                    written += self._tls.write(memoryview(data)[written:])
            except ssl.SSLError as error:
                self._fail(error)
                return
            self._flush()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        """Close the sending half. With TLS, also discard further input, which the server no longer needs."""
        if not self._is_established:
            self._pending_close = _PendingClose.HALF
            return
        self._send_close_notify()
        self._close_half()

    def close(self) -> None:
        if not self._is_established and self._unsent:
            self._pending_close = _PendingClose.FULL
            return
        self._send_close_notify()
        self._socket.close()

    def _send_close_notify(self) -> None:
        if self._tls is None or not self._is_established:
            return
        self._ignores_input = True
        with suppress(ssl.SSLError):  # raised because the peer's close_notify has not arrived
            self._tls.unwrap()
        self._flush()

    def send_invalid_record(self) -> bool:
        """Make the peer's TLS fail after what was written so far. nginx takes any other end of a TLS
        connection for a clean one, even a reset. Returns False if there is no open TLS connection."""
        if self._tls is None or self._socket.is_closing():
            return False
        self._socket.write(_INVALID_RECORD)
        return True

    def abort(self) -> None:
        self._socket.abort()

    def is_closing(self) -> bool:
        return self._socket.is_closing()

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        self._socket.resume_reading()

    def is_reading(self) -> bool:
        return self._socket.is_reading()

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size()

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._socket.get_write_buffer_limits()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast("asyncio.Protocol", protocol)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the socket's information, or for "ssl_object" the TLS object (None without TLS)."""
        return self._tls if name == "ssl_object" else self._socket.get_extra_info(name, default)
