"""The numbers that limit one counter, and their binary form at the start of the counter's state."""

import struct
from enum import IntEnum
from typing import Final

import msgspec

from kvstore.errors import Corrupt

RATE_MAX: Final = 10**12
PERIOD_MS_MAX: Final = 31 * 86_400_000

_HEAD: Final = struct.Struct(">BQQIQ")
HEAD_BYTES: Final = _HEAD.size
"""The size of a packed limit: algorithm, revision, rate, period (ms), burst. To change the layout of an
algorithm's state, add a new algorithm number."""


class Algorithm(IntEnum):
    """The values are stored on disk and must not change."""

    SLIDING_LOG = 1
    SLIDING_COUNTER = 2
    FIXED_WINDOW = 3
    TOKEN_BUCKET = 4
    LEAKY_BUCKET = 5


BUCKETS: Final = (Algorithm.TOKEN_BUCKET, Algorithm.LEAKY_BUCKET)


class Limit(msgspec.Struct, frozen=True):
    """Admits `rate` per `period_ms`. `revision` is the version of the policy's document. A counter that was
    charged under one revision ignores limits with a lower one."""

    algorithm: Algorithm
    rate: int
    period_ms: int
    burst: int = 0
    """The size of a token bucket or leaky bucket. 0 for the other algorithms."""
    revision: int = 0
    packed: bytes = b""
    """The first bytes of every state charged under this limit. Computed: do not pass it."""

    def __post_init__(self) -> None:
        assert 0 < self.rate <= RATE_MAX
        assert 0 < self.period_ms <= PERIOD_MS_MAX
        assert (0 < self.burst <= RATE_MAX) == (self.algorithm in BUCKETS)
        head = _HEAD.pack(self.algorithm, self.revision, self.rate, self.period_ms, self.burst)
        msgspec.structs.force_setattr(self, "packed", head)

    @property
    def capacity(self) -> int:
        """The highest cost that an unused counter admits."""
        return self.burst or self.rate

    @property
    def only_counts(self) -> bool:
        """Whether the limit never refuses, and exists only so that its count can be read."""
        return self.rate == RATE_MAX


class Block(Limit, frozen=True):
    """A rate of 0. It refuses every request without a counter, and is never sent to a shard."""

    def __post_init__(self) -> None:
        assert self.rate == 0


def unpack_limit(packed: bytes) -> Limit:
    """Decodes `Limit.packed`, which may be followed by the rest of a state."""
    algorithm, revision, rate, period_ms, burst = _HEAD.unpack_from(packed)
    try:
        return Limit(Algorithm(algorithm), rate, period_ms, burst, revision)
    except ValueError:
        raise Corrupt(f"state of a limit with unknown algorithm {algorithm}") from None


def packed_rate(packed: bytes) -> int:
    return int.from_bytes(packed[9:17], "big")
