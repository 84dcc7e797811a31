"""The linearizable reads of one replica, by stage (ReadIndex, Raft thesis 6.4).

- new: no read index has been requested yet.
- confirming: one request for a read index, called a round, is under way for them (`read_indexes.py`).
- indexed: the read index is known, and they wait until the replica has applied it.

Only one round is under way at a time, so under load more reads share each round.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import count

from kvstore.node.replication.calls import Read, live
from kvstore.types import LogIndex

type Barrier = Callable[[LogIndex | None], None]
"""A callback for the read index of a round. It gets None if leadership was lost first."""


class ReadRounds:
    """A replica's waiting reads. The router appends to `new`. A round's unique number is its *context*."""

    __slots__ = (
        "_barriers",
        "_contexts",
        "confirming",
        "deferred_index",
        "forwarded_count",
        "has_backlog",
        "indexed",
        "is_forwarded",
        "new",
        "shown_index",
        "wants_lease",
    )

    def __init__(self) -> None:
        self.new: list[Read] = []
        self.wants_lease = False
        """A new read found the leader lease expired. Only a Raft round can renew the lease."""
        self.confirming: dict[int, list[Read]] = {}
        self.is_forwarded = False
        """The leader was asked to answer the latest round's reads itself (`routing/forwarded_gets.py`)."""
        self.forwarded_count = 0
        """The gets that were forwarded since the replica last applied entries."""
        self.indexed: list[tuple[LogIndex, list[Read]]] = []
        self.has_backlog = False
        """Whether time ran out before all reads with an applied index were served."""
        self.shown_index = LogIndex(0)
        """The newest entry whose effect a forwarded get has shown. It may not be applied here yet."""
        self.deferred_index = LogIndex(0)
        """The last of the entries that were deferred. Stale reads wait while those take several slices."""
        self._barriers: dict[int, Barrier] = {}
        """Rounds that were started for the reads of other nodes, by context."""
        self._contexts = count(1)

    def __iter__(self) -> Iterator[Read]:
        yield from self.new
        for calls in self.confirming.values():
            yield from calls
        for _index, calls in self.indexed:
            yield from calls

    @property
    def is_due(self) -> bool:
        """Whether there are new reads and no round is under way."""
        return bool(self.new) and not self.confirming

    def add(self, call: Read, wants_lease: bool) -> None:
        self.new.append(call)
        self.wants_lease |= wants_lease

    def try_forward(self, count: int, count_max: int) -> bool:
        """Count more forwarded gets, unless that makes more than `count_max`."""
        if fits := self.forwarded_count + count <= count_max:
            self.forwarded_count += count
        return fits

    def defer_through(self, index: LogIndex) -> None:
        self.deferred_index = index

    def begin(self, is_forwarded: bool = False) -> int:
        """Move all new reads into a new round, and return its context."""
        context = next(self._contexts)
        self.confirming[context], self.new = self.new, []
        self.wants_lease, self.is_forwarded = False, is_forwarded
        return context

    def begin_barrier(self, barrier: Barrier) -> int:
        """Start a separate round for another node's reads, and return its context."""
        context = next(self._contexts)
        self._barriers[context] = barrier
        return context

    def is_awaited(self, context: int) -> bool:
        return any(call.done is not None for call in self.confirming.get(context, ()))

    def confirmed(self, rounds: Iterable[tuple[int, LogIndex]]) -> None:
        """Record the read indexes of rounds, given as (context, index)."""
        for context, index in rounds:
            barrier = self._barriers.pop(context, None)
            if barrier is not None:
                barrier(index)
            calls = self.confirming.pop(context, None)
            if calls:
                self.indexed.append((index, calls))

    def lost(self, contexts: Iterable[int]) -> list[Read]:
        """Abandon these rounds and return their reads."""
        calls: list[Read] = []
        for context in contexts:
            barrier = self._barriers.pop(context, None)
            if barrier is not None:
                barrier(None)
            calls += self.confirming.pop(context, ())
        return calls

    def refused(self, context: int) -> None:
        """Make a round's reads new again, because the node that was asked is not the leader."""
        self.new = self.confirming.pop(context, []) + self.new

    def take_new(self) -> list[Read]:
        calls, self.new = self.new, []
        return calls

    def take_all(self) -> list[Read]:
        """Remove and return all reads, and fail the rounds of other nodes."""
        for barrier in self._barriers.values():
            barrier(None)
        calls = list(self)
        self.new, self.confirming, self.indexed, self._barriers = [], {}, [], {}
        return calls

    def take_applied(self, applied: LogIndex) -> list[Read]:
        """Remove and return the reads whose read index has been applied."""
        ready: list[Read] = []
        waiting = []
        for index, calls in self.indexed:
            if index <= applied:
                ready += calls
            else:
                waiting.append((index, calls))
        self.indexed = waiting
        return ready

    def expire(self, now: float) -> None:
        if self.new:
            self.new = live(self.new, now)
        for context in list(self.confirming):
            self.confirming[context] = live(self.confirming[context], now)
        if self.indexed:
            kept = [(index, live(calls, now)) for index, calls in self.indexed]
            self.indexed = [(index, calls) for index, calls in kept if calls]
