"""Counts the checks that this node has recently rejected, by policy and subject."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from kvstore.wire.peer import Rejected

MINUTES: Final = 5
"""A rejection is counted in its own minute, and for this many more."""
SUBJECTS_MAX: Final = 256
"""A minute, and a report, tell this many subjects apart. Further ones count only for their policies."""
SUBJECT_BYTES_MAX: Final = 256


class Rejections:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._by_minute: dict[int, Counter[tuple[bytes, bytes]]] = {}

    def note(self, policy: bytes, subject: bytes) -> None:
        """Count one rejection. `policy` must be empty or the name of a stored policy, so that the number of
        counts stays bounded. With an empty `subject`, the rejection counts only for the policy."""
        minute = int(self._now() // 60)
        if (counts := self._by_minute.get(minute)) is None:
            counts = Counter()
            self._by_minute = self._recent() | {minute: counts}
        counted = policy, subject[:SUBJECT_BYTES_MAX]
        counts[counted if counted in counts or len(counts) < SUBJECTS_MAX else (policy, b"")] += 1

    def report(self) -> tuple[Rejected, ...]:
        totals, reported = sum(self._recent().values(), Counter()), Counter[tuple[bytes, bytes]]()
        for rank, ((policy, subject), count) in enumerate(totals.most_common()):
            reported[policy, subject if rank < SUBJECTS_MAX else b""] += count
        return tuple(Rejected(policy, subject, count) for (policy, subject), count in reported.items())

    def _recent(self) -> dict[int, Counter[tuple[bytes, bytes]]]:
        first = self._now() // 60 - MINUTES
        return {minute: counts for minute, counts in self._by_minute.items() if minute >= first}
