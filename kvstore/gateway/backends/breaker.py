"""Keeps requests from a server that fails, until one of them has been answered well."""

from __future__ import annotations


class Breaker:
    """Pure: `now_s` is any clock that does not go back.

    After `failures_max` failures in a row nothing is let through for `open_s`; then one request at a time is.
    If such a probe has no answer after `probe_s`, the next one is let through.
    """

    __slots__ = (
        "_failures_max",
        "_open_s",
        "_open_until_s",
        "_probe_s",
        "_probe_until_s",
        "failures",
        "is_closed",
    )

    def __init__(self, failures_max: int, open_s: float, probe_s: float) -> None:
        self._failures_max = failures_max
        self._open_s = open_s
        self._probe_s = probe_s
        self.failures = 0
        """In a row."""
        self.is_closed = True
        """It lets everything through: the usual state."""
        self._open_until_s = self._probe_until_s = 0.0

    def wait_s(self, now_s: float) -> float:
        """How long until a request may be let through; 0: now."""
        if self.is_closed:
            return 0.0
        return max(0.0, self._open_until_s - now_s, self._probe_until_s - now_s)

    def begin(self, now_s: float) -> None:
        """A request is let through. Its end must be told: by one of the three below."""
        if not self.is_closed:
            self._probe_until_s = now_s + self._probe_s

    def succeed(self, now_s: float) -> None:
        """Answers to what was sent before it opened come late, and prove nothing."""
        if self.is_closed or now_s >= self._open_until_s:
            self.failures = 0
            self.is_closed = True
            self._probe_until_s = 0.0

    def fail(self, now_s: float) -> None:
        if self.is_closed:
            self.failures += 1
            if self.failures < self._failures_max:
                return
            self.is_closed = False
        elif now_s < self._open_until_s:
            return
        self._open_until_s = now_s + self._open_s
        self._probe_until_s = 0.0

    def abandon(self) -> None:
        """It ended without telling anything of the server: the caller left."""
        self._probe_until_s = 0.0
