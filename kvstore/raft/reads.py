"""Reads that wait until a quorum has confirmed that this leader still leads (thesis 6.4).

A read may be served at index i if i was the commit index after the read arrived, and a majority still
followed this leader after that. The leader checks this with a numbered round of heartbeats. One round
confirms all reads that arrived before it was issued; a reply to a later round confirms the earlier rounds
too. A read is known by its context, an id that the caller chooses.

New reads are "parked" until a round is issued for them. None is issued until the leader has committed an
entry of its own term: before that, its commit index may be below what an earlier leader has committed.
"""

from collections import deque

from kvstore.types import LogIndex


class WaitingReads:
    __slots__ = ("_issued", "parked")

    def __init__(self) -> None:
        self.parked: list[int] = []
        """The ids (contexts) of the reads for which no round was issued yet."""
        self._issued: deque[tuple[int, LogIndex, list[int]]] = deque()
        """(round, read index, ids of the reads that wait for this round), in ascending order of rounds."""

    def __bool__(self) -> bool:
        return bool(self.parked or self._issued)

    def issue(self, round_number: int, index: LogIndex) -> None:
        """Make all parked reads wait for `round_number`, and be served at `index`."""
        assert not self._issued or self._issued[-1][0] < round_number, "rounds must grow"
        self._issued.append((round_number, index, self.parked))
        self.parked = []

    def confirm(self, round_number: int) -> list[tuple[int, LogIndex]]:
        """Remove and return (context, index) of the reads that wait for a round up to `round_number`."""
        issued = self._issued
        confirmed: list[tuple[int, LogIndex]] = []
        while issued and issued[0][0] <= round_number:
            _, index, contexts = issued.popleft()
            confirmed.extend((context, index) for context in contexts)
        return confirmed

    def lose(self) -> list[int]:
        """Remove all waiting reads and return their contexts. Called when leadership is lost."""
        lost = [context for _, _, contexts in self._issued for context in contexts]
        lost.extend(self.parked)
        self._issued.clear()
        self.parked = []
        return lost
