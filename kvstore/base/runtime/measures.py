"""Plain counters and histograms that components update as they run. They are read when /metrics is
scraped."""

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

REQUEST_BOUNDS_S = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1, 2, 5, 10)
DISK_BOUNDS_S = (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 5)

PEAK_S = 60.0
RECENT_S = 5.0
RECENT_KEPT = 32


class Histogram:
    """Counts observations in buckets. `bounds` are the upper bounds, and one more bucket has the rest."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    @property
    def count(self) -> int:
        return sum(self.counts)


class Peak:
    """The highest value of the last one to two minutes. Reading does not reset it."""

    __slots__ = ("_began_at", "_earlier", "_present")

    def __init__(self) -> None:
        self._began_at = 0.0
        self._present = self._earlier = 0.0

    def note(self, value: float, now: float) -> None:
        if now - self._began_at > PEAK_S:
            self._turn(now)
        if value > self._present:
            self._present = value

    def read(self, now: float) -> float:
        if now - self._began_at > PEAK_S:
            self._turn(now)
        return max(self._present, self._earlier)

    def _turn(self, now: float) -> None:
        self._earlier = self._present if now - self._began_at <= 2 * PEAK_S else 0.0
        self._present, self._began_at = 0.0, now


class Recent:
    """The newest samples of a measurement. A sample counts as recent for `RECENT_S`."""

    __slots__ = ("_samples",)

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=RECENT_KEPT)

    def note(self, value: float, now: float) -> None:
        self._samples.append((value, now))

    def read(self, now: float, count_min: int = 1) -> list[float]:
        """Return the recent values, plus older ones if needed to reach `count_min`. The list is empty if
        there are too few, or none is recent."""
        count = sum(now - at < RECENT_S for _, at in self._samples)
        if not count or len(self._samples) < count_min:
            return []
        return [value for value, _ in self._samples][-max(count, count_min) :]


@dataclass(slots=True, eq=False)
class Tally:
    """Totals over all replicas of a node. They outlive the replicas, so that no counter ever decreases."""

    commands_committed: int = 0
    """Commands that this node proposed and that were committed."""
    commands_failed: int = 0
    """Commands that this node proposed and whose entry was overwritten by another leader."""
    entries_applied: int = 0
    reads_served: int = 0
    damage_found: int = 0
    commit_seconds: Histogram = field(default_factory=lambda: Histogram(REQUEST_BOUNDS_S))
    apply_seconds: Histogram = field(default_factory=lambda: Histogram(DISK_BOUNDS_S))
