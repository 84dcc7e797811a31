"""An index of a cache's keys by the second in which they expire."""

from collections.abc import Hashable
from itertools import islice


class Expiry:
    """`add` and `remove` take constant time, and `expired` takes amortized constant time."""

    def __init__(self) -> None:
        self._keys: dict[int, dict[Hashable, None]] = {}
        """The keys that expire in each second. Seconds without keys are removed."""
        self._next = 0
        """The second at which the search for expired keys continues. No key expires earlier."""

    def add(self, key: Hashable, expires_s: float) -> None:
        self._keys.setdefault(int(expires_s), {})[key] = None

    def remove(self, key: Hashable, expires_s: float) -> None:
        keys = self._keys[int(expires_s)]
        del keys[key]
        if not keys:
            del self._keys[int(expires_s)]

    def expired(self, now_s: float, count: int) -> list[Hashable]:
        """Up to `count` keys that expired before the current second. The caller must remove them."""
        now = int(now_s)
        if now - self._next > len(self._keys):
            self._next = min([now, *self._keys])
        while self._next < now:
            if self._next in self._keys:
                return list(islice(self._keys[self._next], count))
            self._next += 1
        return []
