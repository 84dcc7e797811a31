"""Bounds the work that the frames of one HTTP/2 connection can cause, before `h2` parses them.

Only the nine bytes that begin each frame are read here. Every frame costs credit, which comes back with time
and with answers. A client that makes calls never runs out. One that floods the node with frames of any kind
soon does.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_BYTES_MAX: Final = 16_384
"""HTTP/2's default frame size limit. `h2` checks it only after buffering the frame, up to 16 MiB."""
CREDIT_MAX: Final = 16_384
CREDIT_PER_S: Final = 1000
CREDIT_PER_ANSWER: Final = 8
"""Each answer earns credit for the call's frames, and for the ping and window updates that follow it."""
CREDIT_PER_STREAM: Final = 4
"""Each long-lived stream adds credit for the frames that open and end it, since it has no answer yet."""
COST_PER_TURN: Final = 256
_DATA: Final = 0
_HEADER_BLOCKS: Final = (1, 5, 9)
"""The frame types HEADERS, PUSH_PROMISE and CONTINUATION."""
_SETTINGS: Final = 4
_END_HEADERS: Final = 4
_HEAD_BYTES: Final = 9
_read_head = Struct(">IB").unpack_from


class Misuse(Exception):
    """The peer has broken a limit. The message says which."""


class FrameMeter:
    def __init__(self, header_bytes_max: int, now_s: float) -> None:
        self._header_bytes_max = header_bytes_max
        self._credit_max = CREDIT_MAX
        self._credit: float = CREDIT_MAX
        self._credited_s = now_s
        self._input = bytearray()
        self._preface_bytes = len(PREFACE)
        self._block_bytes = 0
        """The bytes received so far of a header block that is not complete yet."""
        self._waits_since_s: float | None = now_s

    def admit(self, content: bytes, now_s: float) -> tuple[bytes, bool]:
        """Add input. Return the whole frames for this turn of the loop, and whether to call again in the
        next. The first input must hold the whole preface. Raises: Misuse."""
        buffer = self._input
        buffer += content
        at, self._preface_bytes = self._preface_bytes, 0
        cost = metadata_cost = 0
        while at + _HEAD_BYTES <= len(buffer) and cost < COST_PER_TURN:
            word, flags = _read_head(buffer, at)
            length, kind = word >> 8, word & 0xFF
            if length > FRAME_BYTES_MAX:
                raise Misuse(f"a frame has {length} bytes, and at most {FRAME_BYTES_MAX} are allowed")
            if at + _HEAD_BYTES + length > len(buffer):
                break
            at += _HEAD_BYTES + length
            if kind == _DATA:
                cost += 1
            else:
                # A SETTINGS frame costs more, because it updates every stream.
                cost += (64 if kind == _SETTINGS else 1) + length // 64
                if kind in _HEADER_BLOCKS:
                    self._count_headers(length, flags)
                    metadata_cost += length // 64
            if not self._block_bytes:
                self._waits_since_s = None
        # Large headers count towards this turn's work, but cost no credit: any valid call may have them.
        self._charge(cost - metadata_cost, now_s)
        frames = bytes(buffer[:at])
        del buffer[:at]
        if self._waits_since_s is None and (buffer or self._block_bytes):
            self._waits_since_s = now_s
        return frames, cost >= COST_PER_TURN

    def waited_s(self, now_s: float) -> float:
        """Return how long the current frame or header block has been incomplete."""
        return 0 if self._waits_since_s is None else now_s - self._waits_since_s

    def reward(self, answer_count: int, byte_count: int) -> None:
        """Give credit for answers that were sent, and for the bytes of messages in either direction."""
        self._credit += answer_count * CREDIT_PER_ANSWER + byte_count / 1024

    def allow_streams(self, count: int) -> None:
        """Raise the credit limit, so that the peer may keep `count` more streams open."""
        self._credit_max += count * CREDIT_PER_STREAM
        self._credit += count * CREDIT_PER_STREAM

    def _count_headers(self, length: int, flags: int) -> None:
        self._block_bytes += _HEAD_BYTES + length
        if self._block_bytes > self._header_bytes_max:
            raise Misuse(f"the headers have more than {self._header_bytes_max} bytes")
        if flags & _END_HEADERS:
            self._block_bytes = 0

    def _charge(self, cost: int, now_s: float) -> None:
        earned = (now_s - self._credited_s) * CREDIT_PER_S
        self._credit = min(self._credit + earned, self._credit_max) - cost
        self._credited_s = now_s
        if self._credit < 0:
            raise Misuse("too many frames that lead to no answer")
