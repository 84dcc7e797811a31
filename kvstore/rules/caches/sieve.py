"""SIEVE (Zhang et al., NSDI 2024): first in, first out, except that a moving "hand" spares each entry that
was used since the hand last passed it.

The queue is stored in two parts, split at the hand. The hand moves by transferring an entry between them.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any

from kvstore.rules.caches.eviction import CacheEntry


class Sieve:
    on_get: Callable[[Any], None] | None = None

    def __init__(self) -> None:
        self._ahead: OrderedDict[Hashable, CacheEntry] = OrderedDict()
        """The entries that the hand has yet to visit in this round. New entries are appended here."""
        self._passed: OrderedDict[Hashable, CacheEntry] = OrderedDict()
        """The entries that the hand has spared in this round. All are older than the entries in `_ahead`."""

    def on_put(self, key: Hashable, entry: CacheEntry) -> None:
        if key not in self._ahead and key not in self._passed:
            self._begin_round_if_over()
            self._ahead[key] = entry

    def remove(self, key: Hashable) -> None:
        del (self._ahead if key in self._ahead else self._passed)[key]

    def evict(self) -> Hashable:
        while True:
            self._begin_round_if_over()
            key, entry = self._ahead.popitem(last=False)
            if not entry.uses:
                return key
            entry.uses = 0
            self._passed[key] = entry

    def _begin_round_if_over(self) -> None:
        if not self._ahead:
            self._ahead, self._passed = self._passed, self._ahead
