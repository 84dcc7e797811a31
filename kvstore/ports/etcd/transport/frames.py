"""HTTP/2's frames (RFC 9113): their numbers, and the rules that each must obey in any state of its stream."""

from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES_MAX: Final = 16_384
"""HTTP/2's default limit of a frame's payload. The node keeps to it in both directions."""
FIRST_WINDOW_BYTES: Final = 65_535
LARGEST: Final = (1 << 31) - 1
"""The largest stream id and the largest window. As a mask, it clears the reserved bit that precedes both
fields in a frame."""

# Frame types.
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS = range(5)
PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(5, 10)
# Flags.
ACK, END_STREAM, END_HEADERS, PADDED, HAS_PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
# Error codes.
NO_ERROR, PROTOCOL_ERROR, INTERNAL_ERROR, FLOW_CONTROL_ERROR = range(4)
STREAM_CLOSED, FRAME_SIZE_ERROR, REFUSED_STREAM, COMPRESSION_ERROR, ENHANCE_YOUR_CALM = 5, 6, 7, 9, 11
# Settings.
TABLE_SIZE, ENABLE_PUSH, CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, FRAME_SIZE, HEADER_LIST_SIZE = range(1, 7)

HEAD: Final = Struct(">IBI")
"""Begins each frame: `length << 8 | type`, the flags, and the stream id."""
_SETTING: Final = Struct(">HI")
_PRIORITY_BYTES: Final = 5
_LENGTHS: Final = {
    PRIORITY: (_PRIORITY_BYTES,),
    RST_STREAM: (4,),
    SETTINGS: range(0, LARGEST, _SETTING.size),
    PING: (8,),
    GOAWAY: range(8, LARGEST),
    WINDOW_UPDATE: (4,),
}
_OF_CONNECTION: Final = (SETTINGS, PING, GOAWAY)
_OF_STREAM: Final = (DATA, HEADERS, PRIORITY, RST_STREAM, CONTINUATION)
_VALUES: Final = {
    ENABLE_PUSH: range(2),
    INITIAL_WINDOW_SIZE: range(LARGEST + 1),
    FRAME_SIZE: range(FRAME_BYTES_MAX, 1 << 24),
}


class Violation(Exception):
    """The peer has broken the protocol or a limit, and loses its connection with this error code."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def frame(kind: int, flags: int, number: int, payload: bytes = b"") -> bytes:
    return HEAD.pack(len(payload) << 8 | kind, flags, number) + payload


def settings_frame(values: dict[int, int]) -> bytes:
    return frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*each) for each in values.items()))


def goaway_frame(last_number: int, code: int, reason: str = "") -> bytes:
    return frame(GOAWAY, 0, 0, last_number.to_bytes(4) + code.to_bytes(4) + reason.encode())


def content_of(kind: int, flags: int, number: int, payload: bytes) -> bytes:
    """Check a client's frame, and return its payload without padding and priority. Raises: Violation."""
    if kind == PUSH_PROMISE or kind in (_OF_CONNECTION if number else _OF_STREAM):
        raise Violation(PROTOCOL_ERROR, f"a frame of type {kind} is not allowed on stream {number}")
    is_padded = kind in (DATA, HEADERS) and bool(flags & PADDED)
    has_priority = kind == PRIORITY or (kind == HEADERS and bool(flags & HAS_PRIORITY))
    start, end = is_padded + has_priority * _PRIORITY_BYTES, len(payload)
    lengths = (0,) if kind == SETTINGS and flags & ACK else _LENGTHS.get(kind, range(start, LARGEST))
    if end not in lengths:
        raise Violation(FRAME_SIZE_ERROR, f"a frame of type {kind} with flags {flags} has {end} bytes")
    if is_padded and (end := end - payload[0]) < start:
        raise Violation(PROTOCOL_ERROR, "a frame is shorter than its padding")
    if has_priority and int.from_bytes(payload[is_padded : is_padded + 4]) & LARGEST == number:
        raise Violation(PROTOCOL_ERROR, f"stream {number} depends on itself")
    return payload[start:end]


def settings_of(content: bytes) -> dict[int, int]:
    """Return the last value of each setting in a frame. Raises: Violation."""
    settings = {}
    for name, value in _SETTING.iter_unpack(content):
        if name in _VALUES and value not in _VALUES[name]:
            code = FLOW_CONTROL_ERROR if name == INITIAL_WINDOW_SIZE else PROTOCOL_ERROR
            raise Violation(code, f"setting {name} cannot be {value}")
        settings[name] = value
    return settings
