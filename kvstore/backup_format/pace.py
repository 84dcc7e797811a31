"""How long a backup pauses after each read, so that other requests are served first."""

from typing import Final

USUAL_FACTOR: Final = 2.0
"""A read this many times slower than the fastest read has probably competed with other requests."""
REST_FACTOR: Final = 4.0
REST_S_MAX: Final = 1.0
ROW_REST_S_MAX: Final = 0.002
"""Bounds the pause by the work done, so that hundreds of nearly empty shards do not cost a second each."""
ROW_BYTES: Final = 512
"""This many bytes count as much work as one row."""


class Pace:
    def __init__(self, bytes_per_s: float | None = None) -> None:
        self._bytes_per_s = bytes_per_s
        self._quickest: float | None = None
        """The shortest time seen, in seconds, for a unit of work: one row or `ROW_BYTES`."""

    def rest_s(self, took_s: float, row_count: int, byte_count: int, cost: int = 0) -> float:
        """Return the pause after a read that took `took_s`. A read at the usual speed needs no pause, except
        for the bandwidth limit. A slower read suggests other load, and the pause grows with the delay. `cost`
        is the node's extra work for finding old versions, expressed as a number of rows. The time for that
        work does not count as delay."""
        work = 1 + row_count + byte_count / ROW_BYTES
        self._quickest = min(took_s / work, took_s / work if self._quickest is None else self._quickest)
        late_s = took_s - USUAL_FACTOR * self._quickest * (work + cost)
        rest_s = min(REST_S_MAX, work * ROW_REST_S_MAX, max(0.0, late_s) * REST_FACTOR)
        if self._bytes_per_s is not None:
            rest_s = max(rest_s, byte_count / self._bytes_per_s - took_s)
        return rest_s
