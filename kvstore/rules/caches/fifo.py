"""First in, first out: evicts the entry that was written longest ago."""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any

from kvstore.rules.caches.eviction import CacheEntry


class Fifo:
    on_get: Callable[[Any], None] | None = None

    def __init__(self) -> None:
        # Not a plain dict, which finds its first key by scanning past the slots of all removed keys.
        self._keys: OrderedDict[Hashable, None] = OrderedDict()

    def on_put(self, key: Hashable, _: CacheEntry) -> None:
        self._keys[key] = None
        self._keys.move_to_end(key)

    def remove(self, key: Hashable) -> None:
        del self._keys[key]

    def evict(self) -> Hashable:
        return self._keys.popitem(last=False)[0]
