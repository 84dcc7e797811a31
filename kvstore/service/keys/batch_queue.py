"""The batches that wait until this node has time to build their writes.

Building a batch's writes takes as long as applying them, and a leader on another node refuses only what has
been built. A crowd's batches would keep the event loop from all other requests, so they are built in slices.

Like a wait in the socket, this one does not count against the timeout, and by itself it causes no error. But
once a leader refuses writes as overloaded, the batches that have waited long are refused here, unbuilt.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvstore.base.runtime.protocols import Runtime
from kvstore.base.runtime.turns import Backlog
from kvstore.errors import Overloaded
from kvstore.node.replication.line import Missed


class BatchQueue:
    def __init__(self, runtime: Runtime, waiting_max: int) -> None:
        """Batches beyond `waiting_max` are built at once, which can make the running ones late. So it should
        allow one for each connection."""
        self._now = runtime.now
        self._backlog = Backlog(runtime)
        # The port reads in a slice of its own. If this one were as long, a turn of the event loop would build
        # more writes than it applies, and they would wait where their timeout counts.
        self._backlog.slice_s /= 2
        self._waiting_count, self._waiting_max = 0, waiting_max
        self._missed = Missed()

    def add(
        self,
        byte_count: int,
        timeout_s: float,
        adds_data: Callable[[], bool],
        start: Callable[[float], None],
        refuse: Callable[[Overloaded], None],
    ) -> None:
        """Call `start` with the seconds that the batch has waited, or else `refuse`. No callback may raise.

        Batches of different sizes take turns, so a small one does not wait behind a crowd of large ones."""
        added_at = self._now()

        def step() -> None:
            self._waiting_count -= 1
            now = self._now()
            if self._missed.concerns(timeout_s, now) and now - added_at > timeout_s / 2 and adds_data():
                self._missed.prolong(now)
                refuse(Overloaded("this node gets more batches than can be applied in time", retry_after=1))
            else:
                start(now - added_at)

        self._waiting_count += 1
        if self._waiting_count > self._waiting_max:
            step()
        else:
            self._backlog.run(step, byte_count.bit_length())

    def note_outcomes(self, outcomes: Iterable[object], timeout_s: float) -> None:
        """Call this for each batch that has run."""
        if Overloaded in map(type, outcomes):
            self._missed.note(timeout_s, self._now())
