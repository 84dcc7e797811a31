"""A replica's latest commits of transactions across shards, and its latest changes of leases.

Scans need the commits, the change stream needs both, and the change log has neither. The journal is only in
memory, and starts empty when the replica is opened. It tells a reader if it does not reach back far enough;
the reader then takes a new cut, or lists all leases.
"""

from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from typing import Final, NamedTuple

from kvstore.backup_format.rows import LeaseRow
from kvstore.store.format.records import Meta

COMMITS_MAX: Final = 1024
"""The journal keeps this many commits, enough to cover the few round trips in which a cut is taken."""
LEASES_MAX: Final = 2048
"""The journal keeps this many changes of leases, enough to cover the time between two cuts."""


class Place(NamedTuple):
    """A point in a shard's history, the same on all replicas. The log index orders the votes and the commits
    that wrote nothing here, which share a revision."""

    revision: int
    entry_index: int


START: Final = Place(0, 0)


class Voted(NamedTuple):
    txid: bytes
    place: Place


class Applied(NamedTuple):
    txid: bytes
    place: Place
    has_written: bool
    changes_queue: bool


class Aborted(NamedTuple):
    txid: bytes


class LeaseChanged(NamedTuple):
    entry_index: int
    lease_id: bytes
    before: LeaseRow | None
    """The lease before the change, or None if the change created it."""


type Event = Voted | Applied | Aborted | LeaseChanged


class Commit(NamedTuple):
    txid: bytes
    voted: Place
    """`START` if the shard voted before the journal began."""
    committed: Place | None
    """The place just after the commit. None while the transaction is prepared."""
    has_written: bool
    """Whether the commit has made its revision."""
    changes_queue: bool = False
    """Such a commit also changes keys that it has not locked: the bookkeeping of its queues."""


class Journal:
    def __init__(self, meta: Meta) -> None:
        self._votes: dict[bytes, Place] = {}
        """The vote of each transaction that is still prepared."""
        self._commits: deque[tuple[Place, Commit]] = deque()
        self._commits_after = Place(meta.revision, meta.applied)
        self._leases: deque[LeaseChanged] = deque()
        self._leases_after = meta.applied

    def add(self, events: Iterable[Event]) -> None:
        """Call when the entries that made these events have taken effect."""
        for event in events:
            if isinstance(event, Voted):
                self._votes[event.txid] = event.place
            elif isinstance(event, Applied):
                commit = Commit(event.txid, self._votes.pop(event.txid, START), *event[1:])
                self._commits.append((event.place, commit))
            elif isinstance(event, Aborted):
                self._votes.pop(event.txid, None)
            else:
                self._leases.append(event)
        while len(self._commits) > COMMITS_MAX:
            self._commits_after, _ = self._commits.popleft()
        while len(self._leases) > LEASES_MAX:
            self._leases_after = self._leases.popleft().entry_index

    @property
    def last_commit(self) -> Place:
        """A place after which no transaction across shards has committed here."""
        return self._commits[-1][0] if self._commits else self._commits_after

    def commits_after(self, place: Place) -> list[Commit] | None:
        """Returns the commits after `place`, newest first. Returns None if the journal does not reach back
        that far."""
        if place < self._commits_after:
            return None
        return [commit for _, commit in takewhile(lambda each: each[0] > place, reversed(self._commits))]

    def prepared(self) -> list[Commit]:
        """The undecided transactions, except those that the shard voted for before the journal began."""
        return [Commit(txid, voted, None, False) for txid, voted in self._votes.items()]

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
