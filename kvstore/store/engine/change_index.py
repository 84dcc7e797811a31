"""Caches stretches of the tablets' change logs in memory, indexed by key.

The version that a key had at a revision is stored in the key's first change after that revision. On disk that
change is found by several seeks, and here by one look-up. `store/kv/history.py` fills and reads the indexes.
An applied revision never changes, so an index cannot become wrong.
"""

import weakref
from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final

from sortedcontainers import SortedSet

from kvstore.store.format.records import CHANGE_KIND, SAME_REVISION, unpack_flat_changes

INDEX_BYTES_MAX: Final = 24 << 20
NODE_BYTES_MAX: Final = 32 << 20
INDEXES_MAX: Final = 64
_BYTES_PER_CHANGE: Final = 300
"""About what Python's objects add to the stored size of a change."""

type Indexed = tuple[int, bytes | bool | None, int]
"""The fields `revision`, `old` and `kind` of a `records.Change`."""


class ChangeIndex:
    """All changes of one tablet with a revision above `since` and up to `through`."""

    def __init__(self, tablet: object, since: int) -> None:
        self.tablet = weakref.ref(tablet)
        self.since = self.through = since
        self.next_record: bytes | None = None
        """The key of the next change record to index. A large revision is stored in several records, so this
        key may point into the middle of the revision after `through`."""
        self.byte_count = 0
        self._changes: dict[bytes, list[Indexed]] = {}
        self._created_or_deleted: SortedSet[bytes] = SortedSet()

    @property
    def is_full(self) -> bool:
        return self.byte_count >= INDEX_BYTES_MAX

    def add(self, first_revision: int, record: bytes) -> int:
        """Indexes the next change record, and returns its number of changes."""
        changes, since, revision, count = self._changes, self.since, first_revision - 1, 0
        fields = iter(unpack_flat_changes(record))
        for key, _, kind, old in zip(fields, fields, fields, fields, strict=True):
            revision += not kind & SAME_REVISION
            count += 1
            if revision > since and key:
                changes.setdefault(key, []).append((revision, old, kind & CHANGE_KIND))
                if kind & CHANGE_KIND or not old:
                    self._created_or_deleted.add(key)
        self.byte_count += len(record) + count * _BYTES_PER_CHANGE
        return count

    def first_after(self, key: bytes, revision: int) -> Indexed | None:
        """Returns the key's first change after `revision`, if the index reaches that far."""
        changes = self._changes.get(key) if revision >= self.since else None
        if not changes or changes[-1][0] <= revision:
            return None
        probe: Any = (revision + 1,)
        return changes[bisect_left(changes, probe)]

    def created_or_deleted(self, start: bytes, end: bytes | None, reverse: bool = False) -> Iterator[bytes]:
        """Iterates over the keys of a range that were created or deleted, in order."""
        yield from self._created_or_deleted.irange(start, end, (True, False), reverse)

    def keys_gained(self, start: bytes, end: bytes | None) -> int:
        """Returns by how much the number of keys in a range has grown between the revisions `since` and
        `through`."""
        changed = map(self._changes.__getitem__, self.created_or_deleted(start, end))
        return sum((not changes[-1][2]) - bool(changes[0][1]) for changes in changed)


class ChangeIndexes:
    """The indexes of one node, which share a budget."""

    def __init__(self) -> None:
        self._indexes: list[ChangeIndex] = []
        """The indexes, least recently used first."""

    def since(self, tablet: object, revision: int) -> ChangeIndex:
        """Returns the index that begins exactly at `revision`, for reading many pages at that one
        revision."""
        own = (each for each in self._indexes if each.since == revision and each.tablet() is tablet)
        return self._use(next(own, None) or ChangeIndex(tablet, revision))

    def covering(self, tablet: object, revision: int) -> ChangeIndex:
        """Returns an index for a reader that moves forward from `revision`. An index that is full, and so
        cannot grow, is reused only while `revision` lies in its first half. Beyond that, too few of its
        changes are still useful to the reader, and a new index is begun."""
        for each in reversed(self._indexes):
            last = (each.since + each.through) // 2 if each.is_full else each.through
            if each.since <= revision <= last and each.tablet() is tablet:
                return self._use(each)
        return self._use(ChangeIndex(tablet, revision))

    def clear(self) -> None:
        self._indexes.clear()

    def _use(self, index: ChangeIndex) -> ChangeIndex:
        others = [each for each in self._indexes if each is not index][1 - INDEXES_MAX :]
        byte_count = index.byte_count + sum(each.byte_count for each in others)
        while others and byte_count > NODE_BYTES_MAX:
            byte_count -= others.pop(0).byte_count
        self._indexes = [*others, index]
        return index
