"""A replica's latest commits of transactions across shards, and its latest changes of leases.

The change stream needs both, and the change log has neither. The journal is only in memory, and starts empty
when the replica is opened. It tells a reader if it does not reach back far enough; the reader then takes a
new cut, or lists all leases.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from typing import Final, NamedTuple

from kvstore.core.backup.rows import LeaseRow
from kvstore.store.format.records import Meta

COMMITS_MAX: Final = 1024
"""The journal keeps this many commits, enough to cover the few round trips in which a cut is taken."""
LEASES_MAX: Final = 2048
"""The journal keeps this many changes of leases, enough to cover the time between two cuts."""


class Voted(NamedTuple):
    txid: bytes
    revision: int


class Applied(NamedTuple):
    txid: bytes
    before: int
    after: int
    """The shard's revision before and after the commit. They are equal if it wrote nothing here."""


class Aborted(NamedTuple):
    txid: bytes


class LeaseChanged(NamedTuple):
    entry_index: int
    lease_id: bytes
    before: LeaseRow | None
    """The lease before the change, or None if the change created it."""


Event = Voted | Applied | Aborted | LeaseChanged


class Commit(NamedTuple):
    txid: bytes
    voted: int
    """The shard's revision when it voted for the transaction, or 0 if it voted before the journal began."""
    before: int
    after: int


class Journal:
    def __init__(self, meta: Meta) -> None:
        self._votes: dict[bytes, int] = {}
        """The revision at the vote of each transaction that is still prepared."""
        self._commits: deque[Commit] = deque()
        self._commits_after = meta.revision
        self._leases: deque[LeaseChanged] = deque()
        self._leases_after = meta.applied

    def add(self, events: Iterable[Event]) -> None:
        """Call when the entries that made these events have taken effect."""
        for event in events:
            if isinstance(event, Voted):
                self._votes[event.txid] = event.revision
            elif isinstance(event, Applied):
                self._commits.append(Commit(event.txid, self._votes.pop(event.txid, 0), *event[1:]))
            elif isinstance(event, Aborted):
                self._votes.pop(event.txid, None)
            else:
                self._leases.append(event)
        while len(self._commits) > COMMITS_MAX:
            self._commits_after = self._commits.popleft().after
        while len(self._leases) > LEASES_MAX:
            self._leases_after = self._leases.popleft().entry_index

    def commits_after(self, revision: int) -> list[Commit] | None:
        """Returns the commits that left the shard at a revision above `revision`, newest first. Returns None
        if the journal does not reach back that far."""
        if revision < self._commits_after:
            return None
        return list(takewhile(lambda commit: commit.after > revision, reversed(self._commits)))

    @property
    def leases_changed_at(self) -> int:
        """A log index after which no entry has changed a lease."""
        return self._leases[-1].entry_index if self._leases else self._leases_after

    def leases_after(self, index: int) -> list[bytes] | None:
        """The leases that entries above `index` have changed. None if some may be forgotten."""
        if index < self._leases_after:
            return None
        return sorted({each.lease_id for each in self._changes_after(index)})

    def leases_at(self, index: int) -> dict[bytes, LeaseRow | None]:
        """Maps each lease that has changed since the log index `index` to its state at that index, or to None
        if it did not exist then. If the journal does not reach back that far, the oldest state that it knows
        is used."""
        return {each.lease_id: each.before for each in self._changes_after(index)}

    def _changes_after(self, index: int) -> Iterable[LeaseChanged]:
        """Yields the changes of leases above the log index, newest first."""
        return takewhile(lambda each: each.entry_index > index, reversed(self._leases))
