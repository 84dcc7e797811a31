"""Reads keys and ranges as of an earlier revision, by following the change records backwards.

A head is the record of a key's newest version. A version marker is an index record that points to one change
of a key.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvstore.errors import Compacted, Corrupt, RevisionInFuture
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.format.records import Meta, Replaced, unpack_head

_STEPS_BEFORE_SEEK: Final = 8
"""The number of version markers of one key that a scan steps over before it seeks to the next key. A step
costs 0.25 us and a seek 4 us."""
_SEEK_COST: Final = 4
_KNOWN_MAX: Final = 8
_RECORD_BYTES_PER_COST: Final = 256
_RECORD_COST_MAX: Final = 1500
"""A huge change record counts for less than it costs, so that a page that decodes it goes on to use it."""


def readable(meta: Meta, revision: int | None) -> int:
    if revision is None:
        return meta.revision
    if revision < meta.compacted:
        raise Compacted(
            f"revision {revision} is compacted, the oldest is {meta.compacted}", compacted=meta.compacted
        )
    if revision > meta.revision:
        raise RevisionInFuture(
            f"revision {revision} is above the newest, {meta.revision}", revision=meta.revision
        )
    return revision


def record_at(engine: Engine, key: bytes, revision: int) -> bytes | None:
    """The key's record as of `revision`, which must not be compacted; None if the key was absent."""
    head = engine.get(b"h" + key)
    if head is not None and unpack_head(head)[1] <= revision:
        return head
    return Reader(engine).replaced_after(key, revision, head)


def visible(
    engine: Engine, meta: Meta, start: bytes, end: bytes | None, revision: int, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Yields the keys that existed at `revision`, each with its record as of that revision."""
    found = Reader(engine).versions_in(meta, start, end, revision, reverse)
    return ((key, record) for key, record in found if record is not None)


class Reader:
    """Reads old versions from one state of a tablet, and adds up what that costs."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._known: dict[int, dict[bytes, Replaced]] = {}
        """The changes of some revisions. Without them, a scan from before a range delete would decode its
        change record once for every key."""
        self.cost = 0
        """The unit is about the time that a scan takes for one small key."""

    def versions_in(
        self, meta: Meta, start: bytes, end: bytes | None, revision: int, reverse: bool
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Like `versions`, but at the newest revision it needs no history, and adds no cost."""
        if revision == meta.revision:
            return ((key[1:], record) for key, record in _heads(self._engine, start, end, reverse))
        return self.versions(start, end, revision, reverse)

    def versions(
        self, start: bytes, end: bytes | None, revision: int, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes | None]]:
        """Like `visible`, but also yields the keys that it had to look at in vain, with None."""
        heads = _heads(self._engine, start, end, reverse)
        # Keys that were deleted after `revision` have no head, but they have a version marker.
        marked = _marked_keys(self._engine, start, end, reverse)
        head, key = next(heads, None), next(marked, None)
        while head is not None or key is not None:
            if head is None or (key is not None and (key > head[0][1:] if reverse else key < head[0][1:])):
                assert key is not None
                yield key, self.replaced_after(key, revision, None)
                key = next(marked, None)
                continue
            if key == head[0][1:]:
                self.cost += _SEEK_COST
                key = next(marked, None)
            found: bytes | None = head[1]
            if unpack_head(head[1])[1] > revision:
                found = self.replaced_after(head[0][1:], revision, found)
            yield head[0][1:], found
            head = next(heads, None)

    def replaced_after(self, key: bytes, revision: int, head: bytes | None) -> bytes | None:
        """Finds the record that the first change of `key` after `revision` replaced.

        Starts at the nearest later version marker, or at the head, and follows the changes backwards. Every
        deletion has a marker, so the chain never crosses a time at which the key was absent."""
        engine = self._engine
        self.cost += 2 * _SEEK_COST
        at = 0 if head is None else unpack_head(head)[1]
        markers = engine.scan(keys.markers_of(key), keys.marker(key, revision), reverse=True)
        at = next((keys.marker_parts(marker)[1] for marker, _ in markers), at)
        while at:
            replaced, old = self._replaced_at(key, at)
            if replaced <= revision:
                return engine.get(keys.old(at, key)) if old is True else old or None
            at = replaced
        return None

    def _replaced_at(self, key: bytes, revision: int) -> Replaced:
        changes = self._known.get(revision)
        if changes is None:
            found = next(self._engine.scan(keys.CHANGE, keys.change(revision + 1), reverse=True), None)
            changes = {}
            if found is not None:
                changes = records.replaced_at(int.from_bytes(found[0][1:], "big"), found[1], revision)
                self.cost += _SEEK_COST + min(len(found[1]) // _RECORD_BYTES_PER_COST, _RECORD_COST_MAX)
            if len(changes) > 1:
                if len(self._known) == _KNOWN_MAX:
                    self._known.clear()
                self._known[revision] = changes
        if key not in changes:
            raise Corrupt(f"no change of key {key!r} at revision {revision}")
        return changes[key]


def _heads(engine: Engine, start: bytes, end: bytes | None, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    return engine.scan(b"h" + start, keys.HEAD_END if end is None else b"h" + end, reverse=reverse)


def _marked_keys(engine: Engine, start: bytes, end: bytes | None, reverse: bool) -> Iterator[bytes]:
    """Yields each key in the range that has version markers, once."""
    low = keys.MARKER + keys.escaped(start)
    high = keys.MARKER_END if end is None else keys.MARKER + keys.escaped(end)
    while True:
        steps, prefix = 0, b""
        for record_key, _ in engine.scan(low, high, reverse=reverse):
            if record_key[:-8] != prefix:
                steps, prefix = 0, record_key[:-8]
                yield keys.unescaped(prefix[1:])
            steps += 1
            if steps > _STEPS_BEFORE_SEEK:
                break
        else:
            return
        if reverse:
            high = prefix
        else:
            low = keys.markers_end(keys.unescaped(prefix[1:]))
