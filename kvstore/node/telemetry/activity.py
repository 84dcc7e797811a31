"""Samples the keys that this node's clients use, and keeps their slow requests.

Keys are in their stored form. A Redis key is its name behind the prefix of its database. No value is kept.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from heapq import nlargest
from typing import Final

from kvstore.reserved import GATEWAY
from kvstore.wire.peer import ActivityReply, HotKey, SlowRequest

WINDOW_S: Final = 10.0
"""Rates cover the current window and the one before it."""
THINNING: Final = 64
"""Each time a window has taken this many more samples, the mean gap between samples grows by one. So a quiet
node counts every use, and the work of a busy one grows only with the square root of its load."""
KEYS_MAX: Final = 512
"""A window tracks this many keys. Beyond that, the less used half is forgotten."""
KEY_BYTES_MAX: Final = 256
SLOW_S: Final = 0.1
SLOW_REQUESTS_MAX: Final = 128
SLOW_AGE_S_MAX: Final = 900.0

type Counts = dict[bytes, list[int]]
"""The estimated reads and writes of each key."""


class Activity:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._dice = 0
        self._left = 1
        """How many more uses of keys pass until the next one is sampled."""
        self._weight = 1
        """How many uses the next sample counts for."""
        self._sample_count = 0
        self._counts: Counts = {}
        self._earlier: Counts = {}
        self._began_s = self._earlier_began_s = now()
        self._slow: deque[tuple[float, SlowRequest]] = deque(maxlen=SLOW_REQUESTS_MAX)

    def note(self, key: bytes, is_write: bool) -> None:
        self._left -= 1
        if not self._left:
            self._sample(((key, is_write),))

    def note_all[T](self, items: Sequence[T], uses_of: Callable[[T], Iterable[tuple[bytes, bool]]]) -> None:
        """Notes the keys of many items. `uses_of` gives an item's keys and whether each is written, and is
        called only for sampled items."""
        passed = 0
        while passed + self._left <= len(items):
            passed += self._left
            self._sample(uses_of(items[passed - 1]))
        self._left -= len(items) - passed

    def note_slow(
        self, port: str, operation: str, status: str, seconds: float, user: str, key: bytes | None
    ) -> None:
        """Call this for a request that has taken at least `SLOW_S`, and was not meant to wait."""
        request = SlowRequest(port, operation, status, round(seconds * 1000), user, key and _shown(key))
        self._slow.append((self._now(), request))

    def report(self, number: int = 0) -> ActivityReply:
        now = self._turn()
        sums = {key: list(counts) for key, counts in self._earlier.items()}
        for key, (reads, writes) in self._counts.items():
            counts = sums.setdefault(key, [0, 0])
            counts[0] += reads
            counts[1] += writes
        covered_s = max(1.0, now - self._earlier_began_s)
        hot = tuple(
            HotKey(key, reads / covered_s, writes / covered_s) for key, (reads, writes) in _hottest(sums)
        )
        slow = tuple((now - at_s, each) for at_s, each in self._slow if now - at_s < SLOW_AGE_S_MAX)
        return ActivityReply(number, hot, slow)

    def _sample(self, uses: Iterable[tuple[bytes, bool]]) -> None:
        weight = self._weight
        self._turn()
        for key, is_write in uses:
            if len(self._counts) >= KEYS_MAX:
                self._counts = dict(_hottest(self._counts))
            self._counts.setdefault(_shown(key), [0, 0])[is_write] += weight
        self._sample_count += 1
        self._weight = 1 + self._sample_count // THINNING
        # Vary the gap with a simple random generator, because a fixed gap could always hit the same key of a
        # repeating pattern.
        self._dice = (self._dice * 1664525 + 1013904223) % (1 << 32)
        self._left = 1 + (self._dice * (2 * self._weight - 1) >> 32)

    def _turn(self) -> float:
        """Begins a new window if it is time, and returns the time."""
        now = self._now()
        passed_count = int((now - self._began_s) / WINDOW_S)
        if passed_count > 0:
            self._earlier = self._counts if passed_count == 1 else {}
            self._began_s += passed_count * WINDOW_S
            self._earlier_began_s = self._began_s - WINDOW_S
            self._counts, self._sample_count = {}, 0
        return now


def _hottest(counts: Counts) -> list[tuple[bytes, list[int]]]:
    return nlargest(KEYS_MAX // 2, counts.items(), key=lambda item: sum(item[1]))


def _shown(key: bytes) -> bytes:
    """Returns the part of a key that may be shown. The gateway's keys are derived from its clients' tokens,
    so they are cut off after their folder."""
    if key.startswith(GATEWAY):
        return key[: max(len(GATEWAY), key.find(b"/", len(GATEWAY), KEY_BYTES_MAX) + 1)]
    return key[:KEY_BYTES_MAX]
