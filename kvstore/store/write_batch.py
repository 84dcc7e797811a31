"""Collects the writes of a run of entries, so that the engine gets them atomically.

A head is the record of a key's newest version.

Ops must see the writes of earlier ops, so reads look in the batch first. The state hash covers each entry's
records in the order in which they were first written. That order must depend only on the entries and the
replicated state.

A large entry takes several slices (`slices.py`). The large versions that it replaces do not wait for the
atomic write: each pause writes them to the engine and drops them from memory. That is safe, because only the
entry's change record leads to them, and applying the entry again after a crash writes the same records.
"""

import heapq
import math
import struct
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from sortedcontainers import SortedList

from kvstore.base.checksums import extend_crc
from kvstore.raft.messages import Configuration
from kvstore.store.deadlines import Deadlines, deadline_key
from kvstore.store.engine.head_cache import RECORD_BYTES_MAX, HeadCache
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.format.bounds import StoreLimits
from kvstore.store.format.records import (
    CHANGE_FIELDS,
    INLINE_BYTES_MAX,
    SAME_REVISION,
    HistorySize,
    Logged,
    Meta,
    SealRecord,
)
from kvstore.store.journal import Event
from kvstore.store.slices import BYTES_PER_WORK, RECORD_WORK, SLICE_S, SLICE_WORK, Steps
from kvstore.types import LogIndex

# Imported only for type checking, because these modules import this one.
if TYPE_CHECKING:
    from kvstore.store.etcd.range_cache import RangeCache
    from kvstore.store.kv.compaction import Compaction
    from kvstore.store.leases.apply import EndedCount
    from kvstore.store.restore.apply import Restoring
    from kvstore.store.sessions import Sessions
    from kvstore.store.transient_keys import TransientKeys
    from kvstore.store.txn.intents import Intents

FETCHED_KEYS_MAX: Final = 16
"""One look-up in the engine fetches at most this many heads, because their sizes are not known beforehand."""
FETCHED_BYTES_MAX: Final = 2 << 20
PAGE_RECORDS_MAX: Final = 256
PAGE_BYTES_MAX: Final = 256 << 10
"""The most records and bytes that `WriteBatch.stored_in_pages` reads at once."""

_SCANNED_PER_WORK: Final = 32
_UNSORTED_SCANS: Final = 16
_WRITTEN_AHEAD: Final = b"\x00written ahead"
"""A placeholder in `WriteBatch.writes` for a large record that a pause has already written to the engine. It
is compared by identity."""
_COUNTERS: Final = struct.Struct(">8Q")
_REMOVED: Final = b"\x00removed"
_NO_MEMBERS: Final = Configuration()


class WriteBatch:
    """Holds the pending writes, and the fields of `Meta` as they will be after those writes."""

    # Without slots, CPython is much slower to reach more than 30 attributes.
    __slots__ = (
        "_ahead_bytes",
        "_find_head",
        "_first_revision",
        "_head_cache",
        "_olds",
        "_scan_count",
        "_shared",
        "_sorted",
        "_sorted_count",
        "changes",
        "clock_ms",
        "compacted",
        "compaction",
        "configuration",
        "created",
        "deadlines",
        "deleted",
        "ends",
        "engine",
        "events",
        "transient",
        "has_refused",
        "hashes",
        "heads",
        "history_size",
        "index",
        "intents",
        "key_count",
        "large_heads",
        "limits",
        "meta",
        "on_overflow",
        "others",
        "others_bytes",
        "pause_at",
        "pending",
        "range_cache",
        "restoring",
        "revision",
        "seal",
        "session_bytes",
        "sessions",
        "slice_work",
        "state_hash",
        "term",
        "wants_hold_index",
        "wants_separation",
        "work",
        "writes",
    )

    compaction: Compaction
    transient: TransientKeys
    history_size: HistorySize | None
    range_cache: RangeCache
    on_overflow: Callable[[str], None] | None
    """`Machine` sets these five after it has created the batch."""

    def __init__(
        self,
        engine: Engine,
        meta: Meta,
        limits: StoreLimits,
        deadlines: Deadlines,
        intents: Intents,
        sessions: Sessions,
        restoring: Restoring,
        ends: EndedCount,
        head_cache: HeadCache,
        slice_work: int = SLICE_WORK,
    ) -> None:
        self.engine = engine
        self._head_cache = head_cache
        self._find_head = head_cache.find
        self.work = 0
        """The work that the batch has done, in the unit of `slices.py`."""
        self.pause_at = self.slice_work = slice_work
        """The value of `work` at which the current slice is used up."""
        self._olds: list[bytes] = []
        """The keys of the records in `writes` that the next pause writes to the engine early: large replaced
        versions, and the later parts of a large revision's changes."""
        self._ahead_bytes: dict[bytes, int] = {}
        """The size of each record of the current entry that a pause has already written to the engine."""
        self.limits = limits
        self.deadlines = deadlines
        self.intents = intents
        self.sessions = sessions
        self.ends = ends
        self.restoring = restoring
        self.has_refused = False
        """Set when an op returns REFUSED, which sessions must not store."""
        self.index = self.term = 0
        """The index and term of the current entry."""
        self.configuration = _NO_MEMBERS
        """The Raft configuration at the current entry."""
        self.seal: SealRecord | None = None
        self.revision = meta.revision
        self.clock_ms = meta.clock_ms
        self.compacted = meta.compacted
        self.key_count = meta.key_count
        self.session_bytes = meta.session_bytes
        self.state_hash = meta.state_hash
        self.meta = meta
        """The meta record before the batch, and after `close` the new one."""
        self.hashes: list[tuple[LogIndex, int]] = []
        """The state hashes that the machine will remember, with their indexes."""
        self.events: list[Event] = []
        """The events that the machine will add to its journal."""
        self.pending: dict[bytes, bytes | None] = {}
        """The writes of the finished entries."""
        self.writes: dict[bytes, bytes | None] = {}
        """The writes of the current entry."""
        self._scan_count = 0
        """The scans of the current entry."""
        self.heads = head_cache.young
        """The current head records that were read or written, by record key."""
        self.large_heads: list[bytes] = []
        """The record keys of new heads that are too large to stay in the head cache."""
        self.changes: list[Any] = []
        """The changes of the current entry, in the flat form of `records.pack_change`."""
        self.created: list[bytes] = []
        self.deleted: list[bytes] = []
        """The keys that were created and deleted since the key index was last updated. Any code that changes
        `key_count` must also add the key to `created` or `deleted`."""
        self.others: list[bytes] = []
        """The record keys of the version markers, large old versions and values that belong to `changes`."""
        self.others_bytes = 0
        """The size of the old versions and values in `others`."""
        self.wants_separation = False
        """Set if a `SeparateValues` may have work to do after this batch."""
        self.wants_hold_index = False
        """The same for `IndexHolds`."""
        self._first_revision = meta.revision + 1
        self._shared: bool | None = None
        """None if each change gets its own revision. While changes share a revision: whether that revision
        has been allocated yet."""

    def spend(self, work: int = RECORD_WORK) -> bool:
        """Counts work, and returns whether the caller should yield. The batch itself counts the bytes that it
        reads. No iterator of `scan` may be open at a yield."""
        self.work += work
        return self.work >= self.pause_at

    def on_slow_read(self, took_s: float) -> None:
        self.pause_at -= math.ceil(self.slice_work * took_s / SLICE_S)

    def pause(self) -> dict[bytes, bytes | None]:
        """Ends a slice, and frees the large records that the batch has only read. It also writes large
        replaced versions to the engine early, before the batch's atomic write, and returns the records so
        written."""
        writes, pending = self.writes, self.pending
        ahead = {key: writes[key] for key in self._olds}
        self._olds = []
        if ahead:
            self.engine.write(ahead)
        for key, old in ahead.items():
            if old is not None:
                writes[key], self._ahead_bytes[key] = _WRITTEN_AHEAD, len(old)
        self._head_cache.pause(lambda key: key in writes or key in pending)
        self.pause_at = self.work + self.slice_work
        return ahead

    def get(self, record_key: bytes) -> bytes | None:
        """Reads any record except a head."""
        if record_key in self.writes:
            return self.writes[record_key]
        if record_key in self.pending:
            return self.pending[record_key]
        found = self.engine.get(record_key)
        if found is not None:
            self.work += len(found) // BYTES_PER_WORK
        return found

    def head(self, record_key: bytes) -> bytes | None:
        try:
            found = self.heads[record_key]
        except KeyError:
            found = self.heads[record_key] = self._find_head(record_key)
        if found is not None:
            self.work += len(found) // BYTES_PER_WORK
        return found

    def fetch_heads(self, record_keys: Sequence[bytes]) -> Steps[None]:
        """Loads heads in bulk, so that `head` finds them faster. Stops early if they are large."""
        fetch, large_bytes = self._head_cache.fetch, 0
        for at in range(0, len(record_keys), FETCHED_KEYS_MAX):
            large_bytes += fetch(record_keys[at : at + FETCHED_KEYS_MAX])
            if large_bytes >= FETCHED_BYTES_MAX:
                return
            if self.spend(FETCHED_KEYS_MAX // 2):
                yield

    def keep_old(self, key: bytes, old: bytes, revision: int, has_marker: bool) -> bytes | bool:
        """Preserves the record that the change at `revision` replaces. Returns the value for the change
        record: `old` itself, or True if `old` is large and stored separately."""
        if has_marker:
            marker = keys.marker(key, revision)
            self.writes[marker] = b""
            self.others.append(marker)
        if len(old) <= INLINE_BYTES_MAX:
            return old
        apart = keys.old(revision, key)
        self.writes[apart] = old
        self.others.append(apart)
        self.others_bytes += len(old)
        self._olds.append(apart)
        self.work += len(old) // BYTES_PER_WORK
        return True

    def share_revision(self, shares: bool) -> None:
        """Sets whether the following changes share one revision."""
        self._shared = False if shares else None

    def take_revision(self) -> int:
        """Allocates the revision of the next change, and returns the flag to add to the change's kind."""
        if self._shared:
            return SAME_REVISION
        if self._shared is not None:
            self._shared = True
        self.revision += 1
        return 0

    def set_head(self, record_key: bytes, record: bytes | None) -> None:
        self.heads[record_key] = self.writes[record_key] = record
        if record is not None and len(record) > RECORD_BYTES_MAX:
            self.large_heads.append(record_key)

    def count_created(self, key: bytes) -> None:
        self.key_count += 1
        self.created.append(key)

    def count_deleted(self, key: bytes) -> None:
        self.key_count -= 1
        self.deleted.append(key)

    def set_deadline(self, due_ms: int, kind: int, subject: bytes) -> None:
        self.writes[deadline_key(due_ms, kind, subject)] = b""
        self.deadlines.note(due_ms)
        self.deadlines.set_count += 1

    def remove_deadline(self, due_ms: int, kind: int, subject: bytes) -> None:
        self.writes[deadline_key(due_ms, kind, subject)] = None

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields records in key order, including this batch's writes. Finish iterating before the next write
        or pause."""
        return self._with_writes(self.engine.scan(start, end), start, end)

    def long_scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Like `scan`, but the caller may pause while it iterates."""
        return self._with_writes(self.stored_in_pages(start, end), start, end)

    def stored_in_pages(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the engine's records, without this batch's writes. It reads them page by page, so that no
        iterator of the engine is open when the caller pauses: a pause may invalidate iterators."""
        while start < end:
            page, following = self._page(start, end)
            yield from page
            start = following

    def _page(self, start: bytes, end: bytes) -> tuple[list[tuple[bytes, bytes]], bytes]:
        """Returns the first records of a range, and the start of the rest."""
        page, byte_count, following = [], 0, end
        for key, record in self.engine.scan(start, end):
            page.append((key, record))
            byte_count += len(key) + len(record)
            if len(page) == PAGE_RECORDS_MAX or byte_count >= PAGE_BYTES_MAX:
                following = key + b"\x00"
                break
        self.work += byte_count // BYTES_PER_WORK
        return page, following

    def written_between(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """Yields this batch's writes in a range, in the order of their keys. None stands for a deletion."""
        return ((key, self.get(key)) for key in sorted(self._written_between(start, end)))

    def _with_writes(
        self, stored: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        over = self._written_between(start, end)
        if not over:
            return stored
        written = ((key, value) for key in sorted(over) if (value := self.get(key)) is not None)
        return heapq.merge((pair for pair in stored if pair[0] not in over), written)

    def _written_between(self, start: bytes, end: bytes) -> set[bytes]:
        """An entry that ends a thousand leases scans for each, so it keeps the written keys sorted."""
        writes, self._scan_count = self.writes, self._scan_count + 1
        if self._scan_count <= _UNSORTED_SCANS:
            self.work += (len(self.pending) + len(writes)) // _SCANNED_PER_WORK
            return {key for layer in (self.pending, writes) for key in layer if start <= key < end}
        if self._scan_count == _UNSORTED_SCANS + 1:
            self._sorted, self._sorted_count = SortedList(self.pending), 0
        # During an entry, `pending` does not change and `writes` only grows.
        added_count, self._sorted_count = len(writes) - self._sorted_count, len(writes)
        self._sorted.update(islice(reversed(writes), added_count))
        found = set(self._sorted.irange(start, end, inclusive=(True, False)))
        self.work += RECORD_WORK + (added_count + len(found)) // _SCANNED_PER_WORK
        return found

    def close_changes(self) -> Logged | None:
        """Writes the change record of the current entry, if the entry changed any key."""
        logged = None
        if self.changes:
            key, count = keys.change(self._first_revision), len(self.changes) // CHANGE_FIELDS
            offset = self._write_changes(key, self.others)
            logged = (key, self._first_revision, self.clock_ms, self.revision, count, self.others, offset)
            self.changes = []
            self.others = []
        self._first_revision = self.revision + 1
        return logged

    def close_part(self, ordinal: int, *, with_markers_ahead: bool = False) -> None:
        """Stores the changes collected so far as one *part* of a large revision. `ordinal` is the index of
        the part's first change within the revision. Each change gets a version marker that points to this
        part.

        Every part but the first may reach the engine early, before the batch's atomic write. That is safe,
        because readers ignore revisions that the tablet has not reached yet. `with_markers_ahead` lets
        their markers go along."""
        changes, revision = self.changes, self.revision
        markers = dict.fromkeys(
            (keys.marker(key, revision) for key in changes[::CHANGE_FIELDS]), keys.number(ordinal)
        )
        self.writes.update(markers)
        changes[2] &= ~SAME_REVISION
        others = [*markers, *(each for each in self.others if each not in markers)]
        part = keys.change_part(revision, ordinal)
        self._write_changes(part, others)
        if ordinal:
            self._olds += (part, *markers) if with_markers_ahead else (part,)
        self.work += len(markers) + len(self.writes[part] or b"") // BYTES_PER_WORK
        self.changes, self.others, self._first_revision = [], [], revision + 1

    def _write_changes(self, record_key: bytes, others: list[bytes]) -> int:
        """Writes a change record, and returns its `ChangeHead.offset`."""
        size = self.history_size
        offset = 0 if size is None else size.logged_bytes
        record = records.pack_change(self.clock_ms, self.revision, others, self.changes, offset)
        self.writes[record_key] = record
        if size is not None:
            added = len(record) + sum(map(len, others)) + self.others_bytes
            self.set_history_size(HistorySize(size.bytes_max, offset + added, size.lowered_bytes_max))
        self.others_bytes = 0
        return offset

    def set_history_size(self, size: HistorySize) -> None:
        self.history_size, self.writes[keys.HISTORY_SIZE] = size, size.pack()

    def later_parts(self, revision: int) -> Iterator[tuple[bytes, bytes]]:
        """Yields all parts but the first of a revision whose changes are logged in parts."""
        for key, record in self.scan(keys.change_part(revision, 1), keys.change(revision + 1)):
            yield key, (self.engine.get(key) or b"") if record is _WRITTEN_AHEAD else record

    def advance_to(self, revision: int) -> None:
        """Advances the revision to at least `revision`. The change log has no record for those skipped."""
        self.close_changes()
        self.revision = max(self.revision, revision)
        self._first_revision = self.revision + 1

    def skip_to(self, revision: int) -> None:
        """Like `advance_to`, and marks all earlier revisions as compacted."""
        self.advance_to(revision)
        self.compacted = self.revision

    def finish_entry(self, index: int, term: int) -> Steps[None]:
        """Adds the entry's writes to the state hash and begins the next entry."""
        writes, self._olds = self.writes, []
        if self._ahead_bytes:
            yield from self._hash_in_slices(index, term)
        else:
            values = writes.values()
            try:
                content = b"".join(values)  # type: ignore[arg-type]
            except TypeError:
                content = b"".join([_REMOVED if value is None else value for value in values])
            self.state_hash = extend_crc(
                self._hash_before_values(index, term, b"".join(writes), len(content)), content
            )
        if self.pending:
            self.pending.update(writes)
        else:
            self.pending = writes
        self.writes, self._scan_count = {}, 0

    def _hash_in_slices(self, index: int, term: int) -> Steps[None]:
        """Computes the state hash of an entry that wrote records to the engine early. It reads those back one
        by one, and then removes them from `writes`."""
        writes, ahead_bytes = self.writes, self._ahead_bytes
        names, byte_count, pairs = [], 0, iter(writes.items())
        while some := dict(islice(pairs, SLICE_WORK)):
            names.append(b"".join(some))
            byte_count += sum(
                ahead_bytes[key] if value is _WRITTEN_AHEAD else len(_REMOVED if value is None else value)
                for key, value in some.items()
            )
            if self.spend(len(some) // 4):
                yield
        state_hash = self._hash_before_values(index, term, b"".join(names), byte_count)
        for key in list(writes):
            value = writes[key]
            if value is _WRITTEN_AHEAD:
                value = self.engine.get(key)
                assert value is not None, "a record that was written ahead is gone"
                del writes[key]
            state_hash = extend_crc(state_hash, _REMOVED if value is None else value)
            if self.spend(1 + len(value or b"") // BYTES_PER_WORK):
                yield
        self.state_hash, self._ahead_bytes = state_hash, {}

    def _hash_before_values(self, index: int, term: int, names: bytes, values_bytes: int) -> int:
        counters = _COUNTERS.pack(
            index,
            term,
            self.revision,
            self.clock_ms,
            self.compacted,
            self.key_count,
            len(names),
            values_bytes,
        )
        state_hash: int = extend_crc(extend_crc(self.state_hash, counters), names)
        return state_hash

    def close(self, applied: int, applied_term: int) -> None:
        """Adds the meta record, after the last entry."""
        self.meta = Meta(
            applied,
            applied_term,
            self.revision,
            self.clock_ms,
            self.compacted,
            self.key_count,
            self.session_bytes,
            self.state_hash,
        )
        self.pending[keys.META] = self.meta.pack()
