"""The waiting reads (long polls) of one replica.

Such a read has been run once, as a linearizable read, but did not return the result that the caller is
waiting for. Its *topics* are the record keys that the result depends on. The replica runs the query again
when one of them is written, and answers with the current result when the wait times out.

A `WantedChanges` wait is a *skipper*. While it waits, no key that it wants has changed, so its query is moved
to the newest revision before it runs again. A write thus costs the same however many nodes follow the shard.
"""

import heapq
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import takewhile
from typing import Any, NamedTuple

from kvstore.node.replication.calls import ReadCall
from kvstore.store.kv.queries import WantedChanges
from kvstore.store.queries import WaitingQuery

_STALE_ENDS = 64
type _Wait = ReadCall[Any]


class _Skipper(NamedTuple):
    revision: int
    """The shard's revision when the call was parked."""
    prefixes: frozenset[bytes]


class ReadWaiters:
    """Indexes calls by topic and by the end of their wait. It may return calls that have since failed."""

    __slots__ = ("_by_prefix", "_by_topic", "_count", "_ends", "_skippers", "_topics", "woken")

    def __init__(self) -> None:
        self._topics: dict[_Wait, tuple[bytes, ...]] = {}
        self._by_topic: dict[bytes, dict[_Wait, None]] = {}
        self._by_prefix: dict[int, dict[bytes, dict[_Wait, None]]] = {}
        """By the length of the prefix, and the prefix."""
        self._skippers: dict[_Wait, _Skipper] = {}
        """In the order of parking, so the first has the lowest revision."""
        self._ends: list[tuple[float, int, _Wait]] = []
        self._count = 0
        self.woken: deque[_Wait] = deque()
        """The calls that the replica has taken out, and has yet to run again."""

    def __len__(self) -> int:
        return len(self._topics)

    def __iter__(self) -> Iterator[_Wait]:
        return iter([*self._topics, *self.woken])

    def park(self, call: _Wait, answer: Any, revision: int) -> bool:
        """Keep the call and return True, unless `answer`, read at `revision`, is what it waits for."""
        wait = call.query
        assert isinstance(wait, WaitingQuery), f"query {wait.NAME!r} cannot wait"
        if isinstance(wait, WantedChanges):
            if answer.rows or answer.next_revision <= revision:
                return False
            self._skippers[call] = skipper = _Skipper(revision, frozenset(wait.topic_prefixes()))
            for prefix in skipper.prefixes:
                self._by_prefix.setdefault(len(prefix), {}).setdefault(prefix, {})[call] = None
        elif wait.is_met(answer):
            return False
        assert call.wait_until is not None, "a read that does not wait"
        topics = self._topics[call] = tuple(dict.fromkeys(wait.topics()))
        for topic in topics:
            self._by_topic.setdefault(topic, {})[call] = None
        self._count += 1
        heapq.heappush(self._ends, (call.wait_until, self._count, call))
        if len(self._ends) > 2 * len(self._topics) + _STALE_ENDS:
            self._ends = [end for end in self._ends if end[2] in self._topics]
            heapq.heapify(self._ends)
        return True

    def written(self, records: Mapping[bytes, bytes | None], before: int) -> list[_Wait]:
        """Remove and return the calls that wait for a write to one of these records. `before` is the shard's
        revision before they were written."""
        touched = self._by_topic.keys() & records.keys()
        calls = [call for topic in sorted(touched) for call in self._by_topic[topic]]
        for length, table in self._by_prefix.items():
            for prefix in sorted(table.keys() & {record[:length] for record in records}):
                calls += table[prefix]
        return [call for call in calls if self._take(call, before)]

    def far_behind(self, compacted: int, revision: int, before: int) -> list[_Wait]:
        """End the waits of the skippers whose position is in the older half of the history, and return them.
        Their callers may have to resume from that position, so they must get a newer one in time."""
        skippers, middle = self._skippers, (compacted + revision) // 2
        calls = list(takewhile(lambda call: skippers[call].revision < middle, skippers))
        for call in calls:
            self._take(call, before)
            call.wait_until = None
        return calls

    def over(self, now: float, revision: int) -> list[_Wait]:
        """Remove and return the calls whose wait has ended."""
        calls = []
        while self._ends and self._ends[0][0] <= now:
            call = heapq.heappop(self._ends)[2]
            if self._take(call, revision):
                calls.append(call)
        return calls

    def take_all(self) -> list[_Wait]:
        calls = list(self)
        self.woken.clear()
        self._topics, self._by_topic, self._by_prefix, self._skippers, self._ends = {}, {}, {}, {}, []
        return calls

    def drop(self, call: _Wait) -> None:
        self._take(call, 0)

    def _take(self, call: _Wait, unchanged_until: int) -> bool:
        topics = self._topics.pop(call, None)
        if topics is None:
            return False
        for topic in topics:
            _discard(self._by_topic, topic, call)
        skipper = self._skippers.pop(call, None)
        if skipper is not None:
            wait = call.query
            assert isinstance(wait, WantedChanges)
            call.query = WantedChanges(max(wait.from_revision, unchanged_until + 1), wait.options)
            for prefix in skipper.prefixes:
                _discard(self._by_prefix[len(prefix)], prefix, call)
                if not self._by_prefix[len(prefix)]:
                    del self._by_prefix[len(prefix)]
        return True


def _discard(table: dict[bytes, dict[_Wait, None]], topic: bytes, call: _Wait) -> None:
    del table[topic][call]
    if not table[topic]:
        del table[topic]
