"""Collects the writes of a run of entries, so that the engine gets them atomically.

A head is the record of a key's newest version.

Ops must see the writes of earlier ops, so reads look in the batch first. The state hash covers each entry's
records in the order in which they were first written. That order must depend only on the entries and the
replicated state.
"""

from __future__ import annotations

import heapq
import struct
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

import google_crc32c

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
    Logged,
    Meta,
    SealRecord,
)

# Imported only for type checking, because these modules import this one.
if TYPE_CHECKING:
    from kvstore.store.leases.apply import EndedCount
    from kvstore.store.restore.apply import Restoring
    from kvstore.store.sessions import Sessions
    from kvstore.store.txn.intents import Intents

_COUNTERS: Final = struct.Struct(">8Q")
_REMOVED: Final = b"\x00removed"
_NO_MEMBERS: Final = Configuration()
_extend = google_crc32c.extend


class WriteBatch:
    """Holds the pending writes, and the fields of `Meta` as they will be after those writes."""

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
    ) -> None:
        self.engine = engine
        self._find_head = head_cache.find
        self.fetch_heads = head_cache.fetch
        """Loads many records into `heads` with one look-up."""
        self.limits = limits
        self.deadlines = deadlines
        self.intents = intents
        self.sessions = sessions
        self.ends = ends
        self.restoring = restoring
        self.has_refused = False
        """Set when an op returns REFUSED, which sessions must not store."""
        self.term = 0
        """The term of the current entry."""
        self.configuration = _NO_MEMBERS
        """The Raft configuration at the current entry."""
        self.seal: SealRecord | None = None
        self.revision = meta.revision
        self.clock_ms = meta.clock_ms
        self.compacted = meta.compacted
        self.key_count = meta.key_count
        self.session_bytes = meta.session_bytes
        self.state_hash = meta.state_hash
        self.pending: dict[bytes, bytes | None] = {}
        """The writes of the finished entries."""
        self.writes: dict[bytes, bytes | None] = {}
        """The writes of the current entry."""
        self.heads = head_cache.young
        """The current head records that were read or written, by record key."""
        self.large_heads: list[bytes] = []
        """The record keys of new heads that are too large to stay in the head cache."""
        self.changes: list[Any] = []
        """The changes of the current entry, in the flat form of `records.pack_change`."""
        self.others: list[bytes] = []
        """The record keys of the version markers and large old versions that belong to `changes`."""
        self._first_revision = meta.revision + 1
        self._shared: bool | None = None
        """None if each change gets its own revision. While changes share a revision: whether that revision
        has been allocated yet."""

    def get(self, record_key: bytes) -> bytes | None:
        """Reads any record except a head."""
        if record_key in self.writes:
            return self.writes[record_key]
        if record_key in self.pending:
            return self.pending[record_key]
        return self.engine.get(record_key)

    def head(self, record_key: bytes) -> bytes | None:
        try:
            return self.heads[record_key]
        except KeyError:
            found = self.heads[record_key] = self._find_head(record_key)
            return found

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

    def set_deadline(self, due_ms: int, kind: int, subject: bytes) -> None:
        self.writes[deadline_key(due_ms, kind, subject)] = b""
        self.deadlines.note(due_ms)

    def remove_deadline(self, due_ms: int, kind: int, subject: bytes) -> None:
        self.writes[deadline_key(due_ms, kind, subject)] = None

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields records in key order, including this batch's writes. Finish iterating before the next
        write."""
        over = {key for layer in (self.pending, self.writes) for key in layer if start <= key < end}
        if not over:
            yield from self.engine.scan(start, end)
            return
        stored = (pair for pair in self.engine.scan(start, end) if pair[0] not in over)
        written = ((key, value) for key in sorted(over) if (value := self.get(key)) is not None)
        yield from heapq.merge(stored, written)

    def close_changes(self) -> Logged | None:
        """Writes the change record of the current entry, if the entry changed any key."""
        logged = None
        if self.changes:
            key, count = keys.change(self._first_revision), len(self.changes) // CHANGE_FIELDS
            self.writes[key] = records.pack_change(self.clock_ms, self.revision, self.others, self.changes)
            logged = (key, self._first_revision, self.clock_ms, self.revision, count, self.others)
            self.changes = []
            self.others = []
        self._first_revision = self.revision + 1
        return logged

    def skip_to(self, revision: int) -> None:
        """Advances the revision to at least `revision`, and marks all earlier revisions as compacted."""
        self.close_changes()
        self.revision = max(self.revision, revision)
        self.compacted = self.revision
        self._first_revision = self.revision + 1

    def finish_entry(self, index: int, term: int) -> None:
        """Adds the entry's writes to the state hash and begins the next entry."""
        writes = self.writes
        names = b"".join(writes)
        values = writes.values()
        try:
            content = b"".join(values)  # type: ignore[arg-type]
        except TypeError:
            content = b"".join([_REMOVED if value is None else value for value in values])
        counters = _COUNTERS.pack(
            index,
            term,
            self.revision,
            self.clock_ms,
            self.compacted,
            self.key_count,
            len(names),
            len(content),
        )
        self.state_hash = _extend(_extend(_extend(self.state_hash, counters), names), content)
        if self.pending:
            self.pending.update(writes)
        else:
            self.pending = writes
        self.writes = {}

    def meta(self, applied: int, applied_term: int) -> Meta:
        return Meta(
            applied,
            applied_term,
            self.revision,
            self.clock_ms,
            self.compacted,
            self.key_count,
            self.session_bytes,
            self.state_hash,
        )
