"""The keys of a replica at one revision, with uncommitted writes on top.

The replica goes on applying entries while commands pause. After each pause the snapshot reads the change log,
and remembers the versions that were replaced. That costs as much as the new changes, however long the history
of the keys is.
"""

import heapq
from collections.abc import Iterator
from itertools import groupby
from operator import itemgetter
from typing import Final

from sortedcontainers import SortedSet

from kvstore.errors import Corrupt, Unavailable
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.store.etcd.space import PREFIX as ETCD_PREFIX
from kvstore.store.format import keys, records
from kvstore.store.format.records import BLANK_KEY, HEAD_BYTES, unpack_head
from kvstore.store.key_index import tree as key_index
from kvstore.store.redis.expiring import deadlines_in
from kvstore.store.redis.ops import Record
from kvstore.store.redis.space import database_of

CORRECTED_KEYS_MAX: Final = 1000
"""The key index is used for a count only if at most this many keys differ between this snapshot and the
replica, since each needs a correction."""


class Snapshot:
    """Reads a replica at one revision. Keys include the database's prefix. Disk failures raise `Fatal`."""

    def __init__(self, router: Router, replica: Replica) -> None:
        self._router = router
        self.replica = replica
        self.machine = replica.machine
        self.revision = self._followed_to = replica.machine.revision
        self.writes: dict[bytes, Record | None] = {}
        self._replaced: dict[bytes, bytes | int | None] = {}
        """For each key that has changed since `revision`: its value and metadata back then, or None if it was
        absent. A large value is not copied; an int gives the revision under which the history has it."""
        self._differing: SortedSet | None = None
        """All keys that were ever in `writes` or `_replaced`, sorted. The first scan builds it."""

    def catch_up(self) -> None:
        """Remembers the old versions of the keys that changed. Call it after each yield to the event loop.

        Raises `Unavailable` if the replica was removed, split or restored, or has compacted those changes.
        It also does after a staged write, whose old versions are too many to remember."""
        machine, replica = self.machine, self.replica
        is_there = self._router.hosts(replica) and replica.machine is machine and machine.seal is None
        if not is_there or machine.is_closed or machine.compacted > self._followed_to + 1:
            raise Unavailable(f"the replica of shard {replica.shard} changed while the command ran")
        if machine.revision == self._followed_to:
            return
        span = keys.change(self._followed_to + 1), keys.change(machine.revision + 1)
        for record_key, record in machine.engine.scan(*span):
            first_revision, ordinal = keys.change_place(record_key)
            if ordinal is not None:
                # Redis commands never read the etcd port's keys.
                if ordinal or records.unpack_flat_changes(record)[0].startswith(ETCD_PREFIX):
                    continue
                raise Unavailable(f"a large write changed shard {replica.shard} while the command ran")
            for revision, key, _, _, old in records.unpack_changes(first_revision, record):
                if key != BLANK_KEY and key not in self._replaced:
                    self._replaced[key] = revision if old is True else old or None
                    if self._differing is not None:
                        self._differing.add(key)
        self._followed_to = machine.revision

    def head(self, key: bytes) -> bytes | None:
        """Returns the stored value and metadata of the key at `revision`, ignoring the uncommitted writes."""
        if key not in self._replaced:
            return self.machine.head(keys.HEAD + key)
        head = self._replaced[key]
        if isinstance(head, int) and (head := self.machine.engine.get(keys.old(head, key))) is None:
            raise Unavailable(f"shard {self.replica.shard} forgot a value while the command ran")
        return head

    def get(self, key: bytes, is_brief: bool = False) -> Record | None:
        return self.writes[key] if key in self.writes else self.record_of(self.head(key), is_brief)

    def record_of(self, head: bytes | None, is_brief: bool = False) -> Record | None:
        """Returns the value and the deadline of a stored key. With `is_brief`, a large value may be cut to
        its beginning."""
        if head is None:
            return None
        if not head[0]:
            return head[HEAD_BYTES:], None
        if is_brief:
            return records.beginning_of(head), records.attributes_of(head).deadline_ms
        try:
            value, attributes = records.value_and_attributes(head, self.machine.engine)
        except Corrupt:
            if self.machine.compacted <= self.revision:
                raise
            raise Unavailable(f"shard {self.replica.shard} forgot a value while the command ran") from None
        return value, attributes.deadline_ms

    def has_value(self, key: bytes, value: bytes) -> bool:
        """Whether the key has this value at `revision`, ignoring the uncommitted writes."""
        head = self.head(key)
        if head is None or records.value_bytes(head) != len(value):
            return False
        record = self.record_of(head) if value.startswith(records.beginning_of(head)) else None
        return record is not None and record[0] == value

    def write(self, key: bytes, record: Record | None) -> None:
        self.writes[key] = record
        if self._differing is not None:
            self._differing.add(key)

    def scan(self, start: bytes, end: bytes, reverse: bool, is_brief: bool) -> Iterator[tuple[bytes, Record]]:
        """Yields a range of records. The iterator is invalid after a write or a turn of the event loop."""
        if self._differing is None:
            self._differing = SortedSet([*self.writes, *self._replaced])
        stored = self.machine.engine.scan(keys.HEAD + start, keys.HEAD + end, reverse=reverse)
        rows = ((key[1:], record) for key, head in stored if (record := self.record_of(head, is_brief)))
        if self._differing.bisect_left(start) == self._differing.bisect_left(end):
            return rows
        differing = self._differing.irange(start, end, (True, False), reverse)
        own = ((key, self.get(key, is_brief)) for key in differing)
        merged = heapq.merge(own, rows, key=itemgetter(0), reverse=reverse)
        newest = (next(versions) for _, versions in groupby(merged, itemgetter(0)))
        return ((key, record) for key, record in newest if record is not None)

    def count(self, start: bytes, end: bytes, now_ms: int) -> tuple[int, list[bytes]] | None:
        """Counts a range with the key index, and lists its expired keys. Returns None if it must be scanned
        instead."""
        engine, first_ms = self.machine.engine, self.machine.first_deadline_ms
        if len(self.writes) + len(self._replaced) > CORRECTED_KEYS_MAX:
            return None
        count = key_index.count(engine.get, start, end)
        if count is None or (overdue := deadlines_in(engine, start, end, first_ms, now_ms)) is None:
            return None
        for key in self.writes | self._replaced:
            if start <= key < end:
                record = self.get(key)
                count += (record is not None) - (self.machine.head(keys.HEAD + key) is not None)
                overdue.pop(key, None)
                if record is not None and record[1] is not None and record[1] <= now_ms:
                    overdue[key] = record[1]
        return count, sorted(overdue)

    def has_changed(self, key: bytes, since: int) -> bool:
        """Whether the key was written or deleted after the revision `since`. True if that is not known."""
        if key in self.writes:
            return True
        head = self.head(key)
        if head is not None:
            return revision_of(head) > since
        if not self.machine.compacted - 1 <= since <= self.revision:
            return True
        if database_of(key) is None and self.machine.transient.may_have_existed(key, since):
            return True
        # The key is absent now. The key's history has a deletion marker for each revision that deleted it, so
        # look for one after `since`.
        return any(self.machine.engine.scan(keys.markers_of(key), keys.marker(key, since)))


def has_attributes(head: bytes | None) -> bool:
    return head is not None and bool(head[0] & records.HAS_ATTRIBUTES)


def revision_of(head: bytes | None) -> int:
    return 0 if head is None else unpack_head(head)[1]
