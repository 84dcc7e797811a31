"""The frames between a node and its child: four bytes of length, and a message in msgpack."""

from typing import Final

from msgspec import Struct, msgpack

LENGTH_BYTES: Final = 4
LOG_LINES_MAX: Final = 100
"""Of one script. Further lines are dropped."""
_encode: Final = msgpack.Encoder().encode


class Ready(Struct, frozen=True, array_like=True, tag=True):
    """The child's first message."""


class Log(Struct, frozen=True, array_like=True, tag=True):
    """A `redis.log`. It has no answer."""

    level: int
    text: bytes


def frame(message: Struct) -> bytes:
    packed = _encode(message)
    return len(packed).to_bytes(LENGTH_BYTES) + packed
