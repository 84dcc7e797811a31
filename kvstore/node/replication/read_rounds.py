"""Reads on their way to an index: served once all is applied that was committed when they came (thesis 6.4).

    new         came, and nobody was asked yet
    confirming  one question for all of them is out (`read_indexes.py`)
    indexed     the answer is there, and is the index that must be applied first

One question is out at a time, so the more reads come, the more of them share one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import count

from kvstore.node.replication.calls import Call, live
from kvstore.types import LogIndex

Barrier = Callable[[LogIndex | None], None]
"""Is told the index of a round, or None if leadership was lost before."""


class ReadRounds:
    """Of one replica: append to `new` what comes. A round is known by its context, a number that no other
    round here has had."""

    __slots__ = ("_barriers", "_contexts", "confirming", "indexed", "new", "wants_lease")

    def __init__(self) -> None:
        self.new: list[Call] = []
        self.wants_lease = False
        """Some of the new reads have found the leader's lease over: only a Raft round renews it."""
        self.confirming: dict[int, list[Call]] = {}
        self.indexed: list[tuple[LogIndex, list[Call]]] = []
        self._barriers: dict[int, Barrier] = {}
        """Rounds for the reads of other nodes."""
        self._contexts = count(1)

    def __iter__(self) -> Iterator[Call]:
        yield from self.new
        for calls in self.confirming.values():
            yield from calls
        for _index, calls in self.indexed:
            yield from calls

    @property
    def is_due(self) -> bool:
        """Whether a round may begin."""
        return bool(self.new) and not self.confirming

    def begin(self) -> int:
        """Let all new reads wait for one round; its context."""
        context = next(self._contexts)
        self.confirming[context], self.new = self.new, []
        self.wants_lease = False
        return context

    def begin_barrier(self, barrier: Barrier) -> int:
        """Open a round of its own for another node's reads; its context."""
        context = next(self._contexts)
        self._barriers[context] = barrier
        return context

    def is_awaited(self, context: int) -> bool:
        """Whether a caller still waits for this round."""
        return any(call.done is not None for call in self.confirming.get(context, ()))

    def confirmed(self, rounds: Iterable[tuple[int, LogIndex]]) -> None:
        """These rounds (context, index) have their answer."""
        for context, index in rounds:
            barrier = self._barriers.pop(context, None)
            if barrier is not None:
                barrier(index)
            calls = self.confirming.pop(context, None)
            if calls:
                self.indexed.append((index, calls))

    def lost(self, contexts: Iterable[int]) -> list[Call]:
        """These rounds get no answer: take out whoever waits for them."""
        calls: list[Call] = []
        for context in contexts:
            barrier = self._barriers.pop(context, None)
            if barrier is not None:
                barrier(None)
            calls += self.confirming.pop(context, ())
        return calls

    def refused(self, context: int) -> None:
        """Whoever was asked does not lead: the reads of this round are new again."""
        self.new = self.confirming.pop(context, []) + self.new

    def take_new(self) -> list[Call]:
        calls, self.new = self.new, []
        return calls

    def take_all(self) -> list[Call]:
        """Take out every read; other nodes have to ask elsewhere."""
        for barrier in self._barriers.values():
            barrier(None)
        calls = list(self)
        self.new, self.confirming, self.indexed, self._barriers = [], {}, [], {}
        return calls

    def take_applied(self, applied: LogIndex) -> list[Call]:
        """Take out the reads that may be served now."""
        ready: list[Call] = []
        waiting = []
        for index, calls in self.indexed:
            if index <= applied:
                ready += calls
            else:
                waiting.append((index, calls))
        self.indexed = waiting
        return ready

    def expire(self, now: float) -> None:
        """Answer every caller whose deadline has passed."""
        if self.new:
            self.new = live(self.new, now)
        for context in list(self.confirming):
            self.confirming[context] = live(self.confirming[context], now)
        if self.indexed:
            kept = [(index, live(calls, now)) for index, calls in self.indexed]
            self.indexed = [(index, calls) for index, calls in kept if calls]
