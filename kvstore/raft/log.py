"""The log of one replica: which entries it has, which of them are in memory, and which are on disk.

    base <= applied <= synced <= taken <= last        base <= evicted <= synced

`base` is the last compacted entry; only its index and term are kept. Entries up to `taken` were handed out
for writing, in a `Ready`. Entries up to `synced` are known to be on disk; a truncation lowers `synced`,
because the disk then holds entries that are no longer in this log. Entries up to `evicted` are only on disk
(`loads.py` gets them back). They are committed, so no truncation reaches them.

This module never touches a disk: recovery describes the log once, and a `Flight` records what each Ready
makes durable. The binary searches rely on terms never decreasing along a log.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import accumulate, pairwise

from kvstore import phrases
from kvstore.errors import Corrupt
from kvstore.raft.evicted import Evicted, Run
from kvstore.raft.messages import CONFIGURATION, NORMAL, Entry, SnapshotMeta
from kvstore.types import LogIndex, ReplicaId, Term

ENTRY_OVERHEAD_BYTES = 24
"""The bytes that are counted for each entry besides its payload, so that the byte limits also bound a flood
of empty entries."""


def _term_of(entry: Entry) -> Term:
    return entry.term


def entry_bytes(entry: Entry) -> int:
    return len(entry.payload) + ENTRY_OVERHEAD_BYTES


def break_in(entries: Sequence[Entry]) -> str | None:
    """Describe the first place where the entries have a gap, or their terms decrease."""
    for before, after in pairwise(entries):
        if after.index != before.index + 1 or after.term < before.term:
            return f"log breaks between entries {before.index} and {after.index}"
    return None


class Flight:
    """A write in flight: the state that is durable once Ready `number` is synced."""

    __slots__ = ("commit", "installed", "last_index", "number", "term", "tick", "vote")

    def __init__(
        self,
        number: int,
        last_index: LogIndex,
        term: Term,
        vote: ReplicaId | None,
        commit: LogIndex,
        installed: SnapshotMeta | None,
        tick: int,
    ) -> None:
        self.number = number
        self.last_index = last_index
        self.term = term
        self.vote = vote
        self.commit = commit
        self.installed = installed
        self.tick = tick


class RaftLog:
    __slots__ = (
        "_changes",
        "_entries",
        "_evicted",
        "_positions",
        "base_index",
        "base_term",
        "evicted_index",
        "flights",
        "last_index",
        "last_term",
        "pending_truncate",
        "synced",
        "taken",
        "truncations",
        "unapplied_configurations",
    )

    def __init__(self, base_index: LogIndex, base_term: Term) -> None:
        self._start_after(base_index, base_term)
        self.synced = base_index
        self.flights: deque[Flight] = deque()
        self.truncations = 0
        """How often a suffix was discarded. The invariant checks use this to notice rewritten history."""

    def _start_after(self, index: LogIndex, term: Term) -> None:
        self.base_index = self.evicted_index = self.last_index = self.taken = index
        self.base_term = self.last_term = term
        self._evicted = Evicted(index, term)
        self._entries: list[Entry] = []
        """The entries after `evicted_index`."""
        self._positions = array("Q", (0,))
        """The size of the log up to `evicted_index`, and then up to each of `_entries`."""
        self.pending_truncate: LogIndex | None = None
        self.unapplied_configurations: deque[LogIndex] = deque()
        self._changes: dict[LogIndex, Entry] = {}
        """The entries of `unapplied_configurations`, which may be evicted."""

    @classmethod
    def restore(
        cls,
        snapshot: SnapshotMeta,
        entries: Sequence[Entry],
        applied: LogIndex,
        evicted: Sequence[Run] = (),
        evicted_changes: Sequence[Entry] = (),
    ) -> RaftLog:
        """Build the log from the state read at a restart (see `Restored`). All its entries count as synced.

        `snapshot` gives the index and term of an entry that the state machine has already applied. Earlier
        entries are kept, for the sake of lagging peers, if they reach that index without a gap.

        Raises:
            Corrupt: there is a gap, terms decrease, or the log contradicts the snapshot or `applied`."""
        runs = [*evicted, *(Run(entry.index, entry.index, entry.term, 0) for entry in entries[:1])]
        for earlier, later in pairwise(runs):
            if later.first != earlier.last + 1 or later.term < earlier.term:
                raise Corrupt(f"log breaks between entries {earlier.last} and {later.first}")
        if (gap := break_in(entries)) is not None:
            raise Corrupt(gap)
        if not runs or (entries[-1].index if entries else runs[-1].last) < snapshot.index:
            log = cls(snapshot.index, snapshot.term)
        else:
            first = runs[0].first
            log = cls(LogIndex(first - 1), snapshot.term if first == snapshot.index + 1 else Term(0))
            log._fill(evicted, evicted_changes, entries)
            log._join(snapshot, first, runs[0].term, applied)
        if not log.base_index <= applied <= log.last_index:
            raise Corrupt(f"applied {applied} is outside the log {log.base_index}..{log.last_index}")
        while log.unapplied_configurations and log.unapplied_configurations[0] <= applied:
            log.take_change()
        return log

    def _fill(
        self, evicted: Sequence[Run], evicted_changes: Sequence[Entry], entries: Sequence[Entry]
    ) -> None:
        for run, position in zip(evicted, accumulate(run.byte_count for run in evicted), strict=True):
            self._evicted.add(run.last, run.term, position)
            self.evicted_index = self.last_index = run.last
            self.last_term, self._positions[0] = run.term, position
        for entry in evicted_changes:
            self._add_change(entry)
        self._add(entries)
        self.synced = self.taken = self.last_index

    def _join(self, snapshot: SnapshotMeta, first: LogIndex, first_term: Term, applied: LogIndex) -> None:
        if first == snapshot.index + 1:
            if first_term < snapshot.term:
                raise Corrupt(f"entry {first} is of an older term than the snapshot before it")
            return
        if first <= snapshot.index and not self.matches(snapshot.index, snapshot.term):
            raise Corrupt(f"entry {snapshot.index} contradicts the snapshot at that index")
        if first > 1:
            if first > applied:
                raise Corrupt(phrases.ENTRIES_MISSING.format(snapshot.index + 1, first - 1))
            # The term before the first entry is unknown, so the first entry itself becomes the base.
            self.compact(first)

    # --- reading

    def term_at(self, index: int) -> Term | None:
        """Return the term of the entry, or None if the entry is compacted or beyond the end."""
        offset = index - self.evicted_index
        if offset > 0:
            return self._entries[offset - 1].term if offset <= len(self._entries) else None
        return self._evicted.term_at(index) if index >= self.base_index else None

    def matches(self, index: int, term: Term) -> bool:
        return self.term_at(index) == term

    def entry(self, index: int) -> Entry:
        """Return the entry at `index`, which must be in memory."""
        assert index > self.evicted_index, f"entry {index} is cut off"
        return self._entries[index - self.evicted_index - 1]

    def between(self, after: int, upto: int) -> tuple[Entry, ...]:
        """Return the entries in (after, upto], which must be in memory."""
        start = self.evicted_index
        assert start <= after, f"entries from {after + 1} are cut off"
        return tuple(self._entries[after - start : upto - start])

    def read(self, after: int, upto: int, bytes_max: int) -> tuple[tuple[Entry, ...], int]:
        """Return the first entries of (after, upto] that fit in `bytes_max`, and their total size. The first
        entry is returned even if it does not fit. The entries must be in memory."""
        low = after - self.evicted_index
        high = upto - self.evicted_index
        assert low >= 0, f"entries from {after + 1} are cut off"
        positions = self._positions
        start = positions[low]
        if positions[high] - start > bytes_max:
            high = max(low + 1, bisect_right(positions, start + bytes_max, low, high) - 1)
        return tuple(self._entries[low:high]), positions[high] - start

    def newest_normal(self, after: int, upto: int) -> Entry | None:
        """Return the newest entry with commands in (after, upto], if memory has one."""
        start = self.evicted_index
        newest_first = (self._entries[at] for at in reversed(range(max(0, after - start), upto - start)))
        return next((entry for entry in newest_first if entry.kind == NORMAL), None)

    def last_at_or_below_term(self, index: int, term: Term) -> tuple[LogIndex, Term]:
        """Return (index, term) of the last entry at or below `index` whose term is at most `term`.

        After a rejected append, both leader and follower use this to skip whole terms (thesis 3.5). The
        result is never below the base, because compacted entries are committed and so match."""
        high = max(0, min(index, self.last_index) - self.evicted_index)
        if count := bisect_right(self._entries, term, 0, high, key=_term_of):
            entry = self._entries[count - 1]
            return entry.index, entry.term
        found = self._evicted.last_at_or_below_term(index, term)
        return found, self._evicted.term_at(found)

    @property
    def bytes_held(self) -> int:
        """The size of all entries in memory."""
        return self._positions[-1] - self._positions[0]

    def bytes_between(self, after: int, upto: int) -> int:
        """Return the size of those entries in (after, upto] that are not compacted. For evicted entries it
        is an estimate."""
        return self._position_of(upto) - self._position_of(after)

    def _position_of(self, index: int) -> int:
        if index >= self.evicted_index:
            return self._positions[index - self.evicted_index]
        return self._evicted.position_of(max(index, self.base_index))

    def cut_to_keep(self, bytes_max: int) -> LogIndex:
        """Return the lowest index to compact or evict at that leaves at most `bytes_max` in memory."""
        return LogIndex(self.evicted_index + bisect_left(self._positions, self._positions[-1] - bytes_max))

    def is_up_to_date(self, last_index: LogIndex, last_term: Term) -> bool:
        """Whether a log that ends at the given entry is at least as up-to-date as this log (Raft 5.4.1)."""
        return last_term > self.last_term or (last_term == self.last_term and last_index >= self.last_index)

    # --- writing

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries that directly follow the last one."""
        assert entries[0].index == self.last_index + 1, f"gap: {entries[0].index} after {self.last_index}"
        assert entries[0].term >= self.last_term, f"term falls at {entries[0].index}"
        self._add(entries)

    def _add(self, entries: Sequence[Entry]) -> None:
        positions = self._positions
        for entry in entries:
            positions.append(positions[-1] + len(entry.payload) + ENTRY_OVERHEAD_BYTES)
            if entry.kind == CONFIGURATION:
                self._add_change(entry)
        if entries:
            self._entries.extend(entries)
            self.last_index, self.last_term = entries[-1].index, entries[-1].term

    def _add_change(self, entry: Entry) -> None:
        self.unapplied_configurations.append(entry.index)
        self._changes[entry.index] = entry

    def changes(self) -> list[Entry]:
        """Return the entries of `unapplied_configurations`."""
        return [self._changes[index] for index in self.unapplied_configurations]

    def take_change(self) -> Entry:
        """Remove the first of `unapplied_configurations`, and return its entry."""
        return self._changes.pop(self.unapplied_configurations.popleft())

    def truncate(self, index: LogIndex) -> None:
        """Discard all entries above `index`.

        Writes in flight are cut back to `index` too, so that their sync does not mark the replacing entries
        as synced. That holds even if a later leader sends the same entry again, because the truncation
        removes it from the disk in between."""
        assert self.evicted_index <= index < self.last_index, f"cannot cut {self.last_index} back to {index}"
        term = self.term_at(index)
        assert term is not None
        del self._entries[index - self.evicted_index :]
        del self._positions[index - self.evicted_index + 1 :]
        self.last_index, self.last_term = index, term
        if index < self.taken:
            self.taken = index
            pending = self.pending_truncate
            self.pending_truncate = index if pending is None else min(pending, index)
        self.synced = min(self.synced, index)
        for flight in self.flights:
            flight.last_index = min(flight.last_index, index)
        while self.unapplied_configurations and self.unapplied_configurations[-1] > index:
            del self._changes[self.unapplied_configurations.pop()]
        self.truncations += 1

    def reset(self, index: LogIndex, term: Term, commit: LogIndex) -> None:
        """Discard all entries: the log now starts after a snapshot at `index` that is about to be written.

        The old log and the snapshot share only the committed entries, so nothing above `commit` counts as
        synced until the installation itself is synced."""
        self._start_after(index, term)
        self.synced = min(self.synced, commit)
        for flight in self.flights:
            flight.last_index = min(flight.last_index, commit)
        self.truncations += 1

    def compact(self, index: LogIndex) -> None:
        """Drop the entries up to `index`, which must be applied. The term at `index` is kept."""
        if index <= self.base_index:
            return
        assert index <= self.last_index, f"cannot cut at {index}, the log ends at {self.last_index}"
        self.evict(index)
        self._evicted.start_at(index)
        self.base_index, self.base_term = index, self._evicted.term_at(index)

    def evict(self, index: LogIndex) -> None:
        """Drop the entries up to `index` from memory. They must be committed and synced."""
        entries, high = self._entries, index - self.evicted_index
        count = 0
        while count < high:
            term = entries[count].term
            count = bisect_right(entries, term, count, high, key=_term_of)
            self._evicted.add(entries[count - 1].index, term, self._positions[count])
        del entries[:count], self._positions[:count]
        self.evicted_index = LogIndex(self.evicted_index + count)

    def term_runs(self) -> list[tuple[LogIndex, Term]]:
        """Describe the log: its base, then the first index of each run of entries of one term."""
        runs = [(self.base_index, self.base_term)]
        last_term = None
        for index, term in (
            *self._evicted.term_starts(),
            *((each.index, each.term) for each in self._entries),
        ):
            if term != last_term:
                last_term = term
                runs.append((index, term))
        return runs

    # --- durability

    def take(self) -> tuple[Entry, ...]:
        """Return the entries that no Ready has carried yet, and mark them as taken."""
        if self.taken == self.last_index:
            return ()
        entries = tuple(self._entries[self.taken - self.evicted_index :])
        self.taken = self.last_index
        return entries

    def landed(self, number: int) -> list[Flight]:
        """Advance `synced` now that the Readys up to `number` are on disk, and return their `Flight`s."""
        flights = self.flights
        landed = []
        while flights and flights[0].number <= number:
            landed.append(flights.popleft())
        if landed and landed[-1].last_index > self.synced:
            self.synced = landed[-1].last_index
        return landed
