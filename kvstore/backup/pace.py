"""How long a backup rests after each read, so that others are served first."""

from __future__ import annotations

from typing import Final

USUAL_FACTOR: Final = 2.0
"""A read that takes so many times the quickest has met others."""
REST_FACTOR: Final = 4.0
REST_S_MAX: Final = 1.0
ROW_REST_S_MAX: Final = 0.002
"""So that the rest follows the work done: hundreds of nearly empty shards must not cost a second each."""
ROW_BYTES: Final = 512
"""A row costs as much as so many bytes."""


class Pace:
    def __init__(self, bytes_per_s: float | None = None) -> None:
        self._bytes_per_s = bytes_per_s
        self._quickest: float | None = None
        """Seconds for a unit of work: one row or `ROW_BYTES`."""

    def rest_s(self, took_s: float, row_count: int, byte_count: int) -> float:
        """What to wait after a read that took so long. Where answers come as quickly as ever nobody is in the
        way; else the rest grows with what others make it wait."""
        work = 1 + row_count + byte_count / ROW_BYTES
        self._quickest = min(took_s / work, took_s / work if self._quickest is None else self._quickest)
        late_s = took_s - USUAL_FACTOR * self._quickest * work
        rest_s = min(REST_S_MAX, work * ROW_REST_S_MAX, max(0.0, late_s) * REST_FACTOR)
        if self._bytes_per_s is not None:
            rest_s = max(rest_s, byte_count / self._bytes_per_s - took_s)
        return rest_s
