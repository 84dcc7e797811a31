"""Counts the ended leases that may still have keys, so that a leader scans for them only if there are any."""

from __future__ import annotations

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys


class EndedCount:
    """A cache of the tablet's records. No result of an op depends on it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.reset()

    def reset(self) -> None:
        self.open_count = sum(1 for _ in self._engine.scan(keys.ENDED_GENERATION, keys.ENDED_GENERATION_END))
