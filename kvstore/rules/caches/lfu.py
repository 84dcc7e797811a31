"""Least frequently used: evicts the entry with the fewest uses.

Keys are grouped by their number of uses. A read does not move a key: the key is regrouped only when it comes
up for eviction.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any, Final

from kvstore.rules.caches.eviction import CacheEntry

USES_MAX: Final = 255
"""Use counts are capped here. That keeps the groups few, and lets newly popular keys catch up with formerly
popular ones."""


class Lfu:
    on_get: Callable[[Any], None] | None = None

    def __init__(self) -> None:
        self._groups: dict[int, OrderedDict[Hashable, CacheEntry]] = {}
        """The keys by the use count that they had when they were grouped. Empty groups are removed."""
        self._uses: dict[Hashable, int] = {}
        """The use count under which each key is filed in `_groups`."""

    def on_put(self, key: Hashable, entry: CacheEntry) -> None:
        if key not in self._uses:
            self._join(key, entry)

    def remove(self, key: Hashable) -> None:
        uses = self._uses.pop(key)
        del self._groups[uses][key]
        if not self._groups[uses]:
            del self._groups[uses]

    def evict(self) -> Hashable:
        while True:
            least = 0 if 0 in self._groups else min(self._groups)
            key, entry = next(iter(self._groups[least].items()))
            self.remove(key)
            if entry.uses <= least:
                return key
            self._join(key, entry)

    def _join(self, key: Hashable, entry: CacheEntry) -> None:
        uses = entry.uses = min(entry.uses, USES_MAX)
        self._uses[key] = uses
        if uses not in self._groups:
            self._groups[uses] = OrderedDict()
        self._groups[uses][key] = entry
