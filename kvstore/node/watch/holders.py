"""Counts the open watches of each caller."""

from collections import Counter


class Holders:
    def __init__(self) -> None:
        self.counts = Counter[str]()
        self._callers: dict[object, str] = {}
        self._largest: tuple[str, int] | None = None

    def add(self, watch: object, caller: str) -> None:
        self._callers[watch] = caller
        self._count(caller, 1)

    def discard(self, watch: object) -> None:
        if watch in self._callers:
            self._count(self._callers.pop(watch), -1)

    def largest(self) -> tuple[str, int] | None:
        """The caller with the most watches, and their number. It is cached for a crowd of refusals."""
        if self._largest is None and self.counts:
            [self._largest] = self.counts.most_common(1)
        return self._largest

    def _count(self, caller: str, change: int) -> None:
        self._largest = None
        self.counts[caller] += change
        if not self.counts[caller]:
            del self.counts[caller]
