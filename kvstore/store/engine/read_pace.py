"""Notices that the reads of tablets wait for the disk.

A read that misses all caches blocks the event loop. A thread can make it instead, but costs more than a read
from a fast disk or from the operating system's cache. So engines time their reads, and threads take over only
while those are slow (`node/replication/warming.py`). Time decides where work pauses, and never a result.
"""

from collections.abc import Callable
from typing import Final

SLOW_S: Final = 0.0005
"""A read is slow if it takes this long, beyond the time for its size."""
MODEST_BYTES_PER_S: Final = 100 << 20
NEAR_COUNT: Final = 8
"""One slow read may be a pause of the process. Two among this many are the disk's, and so is a bulk read of
this many keys that is slow for each."""
STAYS_SLOW_S: Final = 1.0
"""After this time the loop reads by itself again, to see whether the disk is still slow."""


class ReadPace:
    """Of all tablets of a node. With the default clock, no read is slow."""

    def __init__(self, now: Callable[[], float] = float) -> None:
        self.now = now
        self.is_slow = False
        self.slow_at = -float("inf")
        """When `is_slow` was last set."""
        self.waited_s = 0.0
        """The time of all slow reads."""

    def on_tick(self) -> None:
        if self.is_slow and self.now() > self.slow_at + STAYS_SLOW_S:
            self.is_slow = False


class ReadTimer:
    """Of one tablet. Its engine counts each read, and calls `note` for those that take over `SLOW_S`."""

    __slots__ = ("_last_slow", "count", "on_slow", "pace")

    def __init__(self, pace: ReadPace) -> None:
        self.pace = pace
        self.count = 0
        self._last_slow = -NEAR_COUNT
        self.on_slow: Callable[[float], None] | None = None
        """Gets the seconds of a slow read. It may raise, to end the work that reads."""

    def note(self, took_s: float, key_count: int, byte_count: int) -> None:
        if (took_s := took_s - byte_count / MODEST_BYTES_PER_S) < SLOW_S:
            return
        pace = self.pace
        pace.waited_s += took_s
        if took_s >= key_count * SLOW_S:
            if key_count >= NEAR_COUNT or self.count - self._last_slow < NEAR_COUNT:
                pace.is_slow, pace.slow_at = True, pace.now()
            self._last_slow = self.count
        if self.on_slow is not None:
            self.on_slow(took_s)
