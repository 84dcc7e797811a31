"""Reads the keys that changed between two cuts, in slices, as the rows of a backup.

Only the state at a cut counts. So a change is left out if a later one before the same cut replaces it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvstore.reserved import ELECTIONS, LOCKS
from kvstore.store.engine.interface import Engine
from kvstore.store.etcd.space import PREFIX
from kvstore.store.format import keys, records
from kvstore.store.format.records import (
    CHANGE_FIELDS,
    CHANGE_KIND,
    HEAD_BYTES,
    SAME_REVISION,
    Meta,
    unpack_head,
)
from kvstore.store.kv import history
from kvstore.store.kv.changes import records_from
from kvstore.store.ops import Packed
from kvstore.store.queries import Query, Unsigned, since_level
from kvstore.store.redis.space import PREFIXES as DATABASES
from kvstore.store.results import Fields

HOLDERS: Final = (LOCKS, ELECTIONS)
"""The prefixes of the keys that show the holders of locks and elections. No backup has them."""
PUBLISHED: Final = frozenset(prefix + b"p" for prefix in DATABASES)
"""The records that carry published messages to Redis' subscribers. A message is not delivered twice."""

SLICE_WORK: Final = 5000
"""A slice blocks the event loop for a few milliseconds. Each change counts 1, and each put `PUT_WORK`."""
PUT_WORK: Final = 10
SLICE_COST: Final = 5000
"""The work of a slice in the history (`history.Reader.cost`)."""
SLICE_BYTES: Final = 512 << 10
_HEADS_AT_ONCE: Final = 16

Place = tuple[int, int]
"""A revision, and the number of its changes that come before."""
_Change = tuple[int, int, bytes, int]
"""A place, the key and the kind."""


class RowSlice(Fields):
    rows: list[Packed]
    byte_count: int
    next: Place | None
    """None after the last slice."""


@since_level(3)
class ChangedRows(Query[RowSlice], frozen=True, tag="changed_rows"):
    """Reads the changes from a place through the revision `until`, without the revisions `skip`, and with the
    later revisions `ahead`."""

    READS_KEYS = True
    revision: Unsigned
    ordinal: Unsigned
    until: Unsigned
    skip: list[Unsigned]
    ahead: list[Unsigned]

    def answer(self, engine: Engine, meta: Meta) -> Packed:
        last = history.readable(meta, max(self.ahead, default=self.until))
        if self.revision > last:
            return RowSlice([], 0, None).as_list()
        history.readable(meta, self.revision)
        changes, following = self._changes(engine, last)
        reader, ahead = history.Reader(engine), frozenset(self.ahead)
        rows: list[Packed] = []
        byte_count = 0
        for (revision, ordinal, key, kind), head in _with_heads(engine, changes):
            if byte_count >= SLICE_BYTES or reader.cost >= SLICE_COST:
                following = revision, ordinal
                break
            written = 0 if head is None else unpack_head(head)[1]
            if written > revision and (written <= self.until or written in ahead):
                continue
            record = head if kind or written == revision else reader.replaced_after(key, revision, head)
            rows.append(_row(key, record))
            byte_count += len(key) + len(record or b"")
        return RowSlice(rows, byte_count, following).as_list()

    def _changes(self, engine: Engine, last: int) -> tuple[list[_Change], Place | None]:
        """Returns the last wanted change of each key in a slice of the log, in order, and the next place."""
        skip, ahead, until = frozenset(self.skip), frozenset(self.ahead), self.until
        found: dict[bytes, _Change] = {}
        work, following = 0, None
        for change in _log(engine, (self.revision, self.ordinal), last):
            revision, ordinal, key, kind = change
            if revision > last:
                break
            if work >= SLICE_WORK:
                following = revision, ordinal
                break
            work += 1 if kind else PUT_WORK
            if key and (revision not in skip if revision <= until else revision in ahead):
                found[key] = change
        wanted = (each for key, each in found.items() if not key.startswith(HOLDERS) and key not in PUBLISHED)
        return sorted(wanted), following


def _log(engine: Engine, start: Place, last: int) -> Iterator[_Change]:
    for first_revision, first, record in records_from(engine, *start, last):
        flat = records.unpack_flat_changes(record)
        revision, ordinal = first_revision - 1, 0
        for key, kind in zip(flat[::CHANGE_FIELDS], flat[2::CHANGE_FIELDS], strict=True):
            if kind & SAME_REVISION:
                ordinal += 1
            else:
                revision, ordinal = revision + 1, first or 0
            if revision > start[0] or (revision, ordinal) >= start:
                yield revision, ordinal, key, kind & CHANGE_KIND


def _with_heads(engine: Engine, changes: list[_Change]) -> Iterator[tuple[_Change, bytes | None]]:
    """Pairs each put with its key's head, and each deletion with None. Heads may be large, so it reads only
    a few ahead."""
    for at in range(0, len(changes), _HEADS_AT_ONCE):
        some = changes[at : at + _HEADS_AT_ONCE]
        heads = iter(engine.get_many([keys.HEAD + key for _, _, key, kind in some if not kind]))
        for change in some:
            yield change, None if change[3] else next(heads)


def _row(key: bytes, record: bytes | None) -> Packed:
    if record is None:
        return [key, None]
    if not record[0] and not key.startswith(PREFIX):
        return [key, record[HEAD_BYTES:], None, None, None]
    value, revision, create_revision, version, *attributes = records.item(record)
    row = [key, value, *attributes]
    return [*row, revision, create_revision, version] if key.startswith(PREFIX) else row
