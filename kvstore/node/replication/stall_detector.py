"""Tells a disk that hangs from a process that did not run."""

from __future__ import annotations


class StallDetector:
    """A log write is stuck once it takes longer than `limit_s` and was seen under way again and again, by
    looks about `period_s` apart. After a pause of the process or machine the time has passed, but the looks
    are missing: the write had no chance to finish."""

    def __init__(self, limit_s: float, period_s: float) -> None:
        self._limit_s = limit_s
        self._checks_needed = limit_s / period_s / 2
        self._checks = 0
        """In a row at which a write was under way."""

    def is_over(self, busy_s: float) -> bool:
        """`busy_s`: for how long the oldest write has been under way; 0: there is none."""
        self._checks = self._checks + 1 if busy_s > 0 else 0
        return busy_s > self._limit_s and self._checks >= self._checks_needed
