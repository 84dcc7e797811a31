"""Least recently used: evicts the entry that was read or written longest ago."""

from kvstore.rules.caches.fifo import Fifo


class Lru(Fifo):
    def __init__(self) -> None:
        super().__init__()
        self.on_get = self._keys.move_to_end
