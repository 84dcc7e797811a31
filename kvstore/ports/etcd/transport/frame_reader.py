"""Cuts the input of one HTTP/2 connection into well-formed frames, a bounded number in each turn."""

from typing import Final

from kvstore.ports.etcd.transport.frame_meter import FrameMeter
from kvstore.ports.etcd.transport.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    ENHANCE_YOUR_CALM,
    FRAME_BYTES_MAX,
    FRAME_SIZE_ERROR,
    HEAD,
    HEADERS,
    LARGEST,
    PREFACE,
    PROTOCOL_ERROR,
    SETTINGS,
    Violation,
    content_of,
)

COST_PER_TURN: Final = 256
BLOCK_FRAMES_MAX: Final = 64
"""A header block may come in this many frames."""
_HEAD_BYTES: Final = HEAD.size
_PLAIN_FLAGS: Final = END_HEADERS | END_STREAM
_read_head = HEAD.unpack_from

type Frame = tuple[int, int, int, bytes, int]
"""The type, the flags, the stream id, the content, and the length with padding. A header block and its
CONTINUATION frames are given as one HEADERS frame."""


class FrameReader:
    def __init__(self, meter: FrameMeter, block_bytes_max: int, now_s: float) -> None:
        self._meter = meter
        self._block_bytes_max = block_bytes_max
        self._input = b""
        self._is_greeted = False
        self._block: list[Frame] = []
        """The frames of a header block that is not complete yet."""
        self._waits_since_s: float | None = now_s

    def read(self, received: bytes, now_s: float) -> tuple[list[Frame], bool]:
        """Add input. Return the frames for this turn of the loop, and whether to call again in the next.
        Raises: Violation."""
        self._input += received
        frames: list[Frame] = []
        if not (self._is_greeted or self._take_preface()):
            return frames, False
        buffer, block = self._input, self._block
        at = cost = metadata_cost = 0
        size, short = len(buffer), min(64, self._block_bytes_max - _HEAD_BYTES)
        while (start := at + _HEAD_BYTES) <= size and cost + metadata_cost < COST_PER_TURN:
            word, flags, number = _read_head(buffer, at)
            length, kind, number = word >> 8, word & 0xFF, number & LARGEST
            if length > FRAME_BYTES_MAX:
                reason = f"a frame has {length} bytes, and at most {FRAME_BYTES_MAX} are allowed"
                raise Violation(FRAME_SIZE_ERROR, reason)
            if start + length > size:
                break
            at, cost = start + length, cost + 1
            content = buffer[start:at]
            # DATA and HEADERS of a stream, without padding or priority, cannot be malformed.
            if kind > HEADERS or flags > _PLAIN_FLAGS or not number:
                content = content_of(kind, flags, number, content)
            frame = kind, flags, number, content, length
            if not block and (kind == DATA or (kind == HEADERS and flags & END_HEADERS and length < short)):
                frames.append(frame)
            elif block or kind in (HEADERS, CONTINUATION):
                metadata_cost += length // 64
                self._add_to_block(frame, frames)
            else:
                # A SETTINGS frame costs more, because it concerns every stream.
                cost += (63 if kind == SETTINGS else 0) + length // 64
                frames.append(frame)
        # Large headers count towards this turn's work, but cost no credit: any valid call may have them.
        self._meter.charge(cost, now_s)
        self._input = buffer[at:]
        if frames or self._waits_since_s is None:
            self._waits_since_s = now_s if self._input or block else None
        return frames, cost + metadata_cost >= COST_PER_TURN

    def waited_s(self, now_s: float) -> float:
        """Return how long the current frame or header block has been incomplete."""
        return 0 if self._waits_since_s is None else now_s - self._waits_since_s

    def _take_preface(self) -> bool:
        if len(self._input) >= len(PREFACE) + _HEAD_BYTES:
            word, flags, _ = _read_head(self._input, len(PREFACE))
            if not self._input.startswith(PREFACE) or word & 0xFF != SETTINGS or flags & ACK:
                raise Violation(PROTOCOL_ERROR, "a connection must begin with the preface and SETTINGS")
            self._input = self._input[len(PREFACE) :]
            self._is_greeted = True
        return self._is_greeted

    def _add_to_block(self, frame: Frame, frames: list[Frame]) -> None:
        """Add a frame to the current header block, and the block to `frames` once it is complete."""
        kind, flags, number, _, length = frame
        block = self._block
        if block:
            if kind != CONTINUATION or number != block[0][2]:
                raise Violation(PROTOCOL_ERROR, "another frame interrupts a header block")
            if len(block) == BLOCK_FRAMES_MAX:
                raise Violation(ENHANCE_YOUR_CALM, f"the headers have more than {BLOCK_FRAMES_MAX} frames")
            length += sum(_HEAD_BYTES + each[4] for each in block)
        elif kind == CONTINUATION:
            raise Violation(PROTOCOL_ERROR, "a CONTINUATION frame continues no header block")
        if _HEAD_BYTES + length > self._block_bytes_max:
            raise Violation(ENHANCE_YOUR_CALM, f"the headers have more than {self._block_bytes_max} bytes")
        if not flags & END_HEADERS:
            block.append(frame)
        elif block:
            frames.append(
                (HEADERS, block[0][1], number, b"".join(each[3] for each in (*block, frame)), length)
            )
            block.clear()
        else:
            frames.append(frame)
