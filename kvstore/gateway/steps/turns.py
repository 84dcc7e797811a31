"""Decides which waiting request gets a backend's next slot: callers take turns, up to a share each."""

import math
from collections import Counter, OrderedDict


class Turns[T]:
    """Each caller has a line of waiting items. All methods but `set_share` take constant time."""

    def __init__(self) -> None:
        self.share = math.inf
        """The slots that one caller may hold."""
        self.waiting_count = 0
        self._held: Counter[str] = Counter()
        self._lines: dict[str, OrderedDict[T, None]] = {}
        self._ready: OrderedDict[str, None] = OrderedDict()
        """The callers that wait and are below their share, in the order of their turns."""
        self._longer_than: list[OrderedDict[str, None]] = []
        """At index n, the callers whose line has more than n items."""

    def set_share(self, share: float) -> None:
        self.share = share
        for caller in self._lines:
            self._update(caller)

    def is_below_share(self, caller: str) -> bool:
        return self._held[caller] < self.share

    def first(self) -> T | None:
        """Return the item whose turn it is. It stays in its line until `remove`."""
        return next(iter(self._lines[next(iter(self._ready))])) if self._ready else None

    def surplus(self, caller: str) -> T | None:
        """Return the newest item of the longest line, if giving its place to `caller` evens the lines."""
        if len(self._longer_than) <= len(self._lines.get(caller, ())) + 1:
            return None
        return next(reversed(self._lines[next(reversed(self._longer_than[-1]))]))

    def add(self, caller: str, item: T) -> None:
        line = self._lines.setdefault(caller, OrderedDict())
        if len(line) == len(self._longer_than):
            self._longer_than.append(OrderedDict())
        self._longer_than[len(line)][caller] = None
        line[item] = None
        self.waiting_count += 1
        self._update(caller)

    def remove(self, caller: str, item: T) -> None:
        line = self._lines[caller]
        del line[item]
        del self._longer_than[len(line)][caller]
        if not self._longer_than[-1]:
            self._longer_than.pop()
        if not line:
            del self._lines[caller]
        self.waiting_count -= 1
        self._update(caller)

    def hold(self, caller: str) -> None:
        """Count a slot for the caller, whose next turn then comes last."""
        self._held[caller] += 1
        self._ready.pop(caller, None)
        self._update(caller)

    def release(self, caller: str) -> None:
        self._held[caller] -= 1
        if not self._held[caller]:
            self._held.pop(caller)
        self._update(caller)

    def _update(self, caller: str) -> None:
        if caller in self._lines and self.is_below_share(caller):
            self._ready.setdefault(caller)
        else:
            self._ready.pop(caller, None)
