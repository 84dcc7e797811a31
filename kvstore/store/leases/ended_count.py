"""How many leases have ended whose keys other shards may still hold.

A leader asks this all the time, and reads the tablet only if there are any."""

from __future__ import annotations

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys


class EndedCount:
    """Mirror of the records of ended grants. No op's result depends on it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.reset()

    def reset(self) -> None:
        """Count them in the tablet."""
        self.open_count = sum(1 for _ in self._engine.scan(keys.ENDED_GENERATION, keys.ENDED_GENERATION_END))
