"""Finds the ends of WebSocket frames in a stream of bytes, without buffering them (RFC 6455 5.2).

The gateway needs them because it may insert its own Close frame only between two frames.
"""

from typing import Final

_CLOSE: Final = 0x8
_GOING_AWAY: Final = 1001
_LENGTH_BYTES: Final = {126: 2, 127: 8}
"""The size of the extended length, by the value of the short length."""


class Frames:
    """One direction of a WebSocket."""

    def __init__(self) -> None:
        self._header = b""
        """The start of the current frame, until its length is known."""
        self._missing_bytes = 0
        self._has_close = False
        self._farewell: bytes | None = None

    def passed(self, piece: bytes) -> bytes:
        """The bytes to forward for `piece`: all of it, unless `close` was called."""
        at = 0
        while at < len(piece) and (self._farewell is None or self._is_in_frame):
            if self._missing_bytes:
                taken = min(self._missing_bytes, len(piece) - at)
                self._missing_bytes -= taken
                at += taken
            else:
                at = self._read_header(piece, at)
        if self._farewell is None or self._is_in_frame:
            return piece
        farewell, self._farewell = self._farewell, b""
        return piece[:at] + (b"" if self._has_close else farewell)

    def close(self, reason: str, mask: bytes = b"") -> bytes:
        """End this direction with a Close frame after the current frame, and return the bytes to send now.
        A frame for a server needs a `mask` of four random bytes. Call this only once."""
        payload = _GOING_AWAY.to_bytes(2) + reason.encode()
        if mask:
            payload = bytes(byte ^ mask[at % 4] for at, byte in enumerate(payload))
        self._farewell = bytes((0x80 | _CLOSE, (0x80 if mask else 0) | len(payload))) + mask + payload
        return self.passed(b"")

    @property
    def _is_in_frame(self) -> bool:
        return bool(self._header or self._missing_bytes)

    def _read_header(self, piece: bytes, at: int) -> int:
        header = self._header + piece[at : at + 10]
        size = 2 + _LENGTH_BYTES.get(header[1] & 0x7F, 0) if len(header) > 1 else 2
        if len(header) < size:
            self._header = header
            return len(piece)
        at += size - len(self._header)
        length = int.from_bytes(header[2:size]) if size > 2 else header[1] & 0x7F
        self._missing_bytes = length + (4 if header[1] & 0x80 else 0)  # the mask follows the length
        self._has_close |= header[0] & 0x0F == _CLOSE
        self._header = b""
        return at
