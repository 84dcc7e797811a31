"""Frames the messages between a node and its Lua process: a 4-byte length, then MessagePack.

The Lua process sends pairs of its processor time so far, in seconds, and a message."""

from typing import Final

from msgspec import Struct, msgpack

LENGTH_BYTES: Final = 4
LOG_LINES_MAX: Final = 100
"""One script may log this many lines. Further lines are dropped."""
RESULT_BYTES_MAX: Final = 64 << 20
"""A script's result can never be larger than this, whatever the settings."""
_encode_into: Final = msgpack.Encoder().encode_into


class Ready(Struct, frozen=True, array_like=True, tag=True):
    """The Lua process sends this once it has started."""


class Log(Struct, frozen=True, array_like=True, tag=True):
    """A line that a script wrote with `redis.log`. The node does not answer it."""

    level: int
    text: bytes


def frame(message: Struct | tuple[float, Struct]) -> bytearray:
    framed = bytearray(64)
    _encode_into(message, framed, LENGTH_BYTES)
    framed[:LENGTH_BYTES] = (len(framed) - LENGTH_BYTES).to_bytes(LENGTH_BYTES)
    return framed
