"""The interface of an eviction policy. Every method takes amortized constant time."""

from collections.abc import Callable, Hashable
from typing import Any, Protocol

import msgspec


class CacheEntry(msgspec.Struct, eq=False):
    value: Any
    weight: int
    expires_s: float | None
    uses: int = 0
    """Incremented by each read and each overwrite. An eviction policy may lower it."""


class Eviction(Protocol):
    on_get: Callable[[Any], None] | None
    """Called for each hit. None if the policy needs only `CacheEntry.uses`, so that reads take no lock."""

    def on_put(self, key: Hashable, entry: CacheEntry) -> None:
        """Called for each put. A key keeps the same entry object until the key is removed."""
        ...

    def remove(self, key: Hashable) -> None:
        """Forgets a key that was deleted or has expired."""
        ...

    def evict(self) -> Hashable:
        """Removes and returns the next key to evict. The cache must not be empty."""
        ...
