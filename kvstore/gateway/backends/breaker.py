"""A circuit breaker: stops requests to a failing server until a probe request succeeds."""

import math


class Breaker:
    """Reads no clock: callers pass the time of any monotonic clock as `now_s`.

    After `failures_max` consecutive failures the breaker opens and blocks all requests for `open_s`. Then it
    allows one probe request at a time. If a probe has no result after `probe_s`, the next probe is allowed.
    """

    def __init__(self, failures_max: int, open_s: float, probe_s: float) -> None:
        self._failures_max = failures_max
        self._open_s = open_s
        self._probe_s = probe_s
        self.failures = 0
        """The number of consecutive failures."""
        self.is_closed = True
        """True in the normal state, in which all requests are allowed."""
        self._open_until_s = self._probe_until_s = self._held_wait_s = 0.0

    @property
    def is_held(self) -> bool:
        return self._open_until_s == math.inf

    def hold(self, wait_s: float) -> None:
        """Stay open, without probes, until `release`. Meanwhile callers are told to wait for `wait_s`."""
        self.is_closed = False
        self._open_until_s, self._held_wait_s = math.inf, float(wait_s)

    def release(self) -> None:
        self._open_until_s = self._held_wait_s = 0.0
        self.succeed(0.0)

    def wait_s(self, now_s: float) -> float:
        """Seconds until the next request is allowed, or 0 if a request is allowed now."""
        if self.is_closed:
            return 0.0
        return self._held_wait_s or max(0.0, self._open_until_s - now_s, self._probe_until_s - now_s)

    def begin(self, now_s: float) -> None:
        """Record the start of a request. Report its result by `succeed`, `fail` or `abandon`."""
        if not self.is_closed:
            self._probe_until_s = now_s + self._probe_s

    def succeed(self, now_s: float) -> None:
        """Record a success, which closes the breaker. During `open_s` it is ignored, because that request was
        sent before the breaker opened."""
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
        """Record a request that showed nothing about the server's health, as when the caller left early."""
        self._probe_until_s = 0.0
