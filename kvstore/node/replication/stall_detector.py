"""Distinguishes a hung disk from a process that was paused."""


class StallDetector:
    """Decides whether a log write is stuck: it has taken longer than `limit_s`, and enough checks, about
    `period_s` apart, have seen it running. Time alone would mislead: if the process or the machine was
    paused, the write had no chance to finish. No checks run during such a pause."""

    def __init__(self, limit_s: float, period_s: float) -> None:
        self._limit_s = limit_s
        self._checks_needed = limit_s / period_s / 2
        self._checks = 0
        """The number of consecutive checks that found a write running."""

    def is_over(self, busy_s: float) -> bool:
        """Count one check, and return whether the write is stuck. `busy_s` is how long the current write has
        been running, or 0 if there is none."""
        self._checks = self._checks + 1 if busy_s > 0 else 0
        return busy_s > self._limit_s and self._checks >= self._checks_needed
