"""The frames between a node and its child: four bytes of length, and a message in msgpack."""

from __future__ import annotations

import os
import select
import time
from typing import Final

from msgspec import Struct, msgpack

LENGTH_BYTES: Final = 4
_SPIN_S: Final = 0.0003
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


def arrives_soon(poll: select.poll) -> bool:
    """Waits a moment for input without sleeping, but lets other processes run. The other side mostly answers
    within microseconds, and to wake a sleeping core costs several times that in a virtual machine."""
    until_s = time.monotonic() + _SPIN_S
    while not poll.poll(0):
        if time.monotonic() > until_s:
            return False
        os.sched_yield()
    return True
