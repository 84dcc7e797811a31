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
from kvstore.store.format.records import Change, Meta, unpack_head

_STEPS_BEFORE_SEEK: Final = 8
"""The number of version markers of one key that a scan steps over before it seeks to the next key. A step
costs 0.25 us and a seek 4 us."""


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
    return _replaced_after(engine, key, revision, head)


def _replaced_after(engine: Engine, key: bytes, revision: int, head: bytes | None) -> bytes | None:
    """Finds the record that the first change of `key` after `revision` replaced.

    Starts at the nearest later version marker, or at the head, and follows the changes backwards. Every
    deletion has a marker, so the chain never crosses a time at which the key was absent."""
    at = 0 if head is None else unpack_head(head)[1]
    markers = engine.scan(keys.markers_of(key), keys.marker(key, revision), reverse=True)
    at = next((keys.marker_parts(marker)[1] for marker, _ in markers), at)
    while at:
        change = _change_of(engine, key, at)
        if change.replaced <= revision:
            return engine.get(keys.old(at, key)) if change.old is True else change.old or None
        at = change.replaced
    return None


def _change_of(engine: Engine, key: bytes, revision: int) -> Change:
    for record_key, record in engine.scan(keys.CHANGE, keys.change(revision + 1), reverse=True):
        change = records.find_change(int.from_bytes(record_key[1:], "big"), record, revision, key)
        if change is not None:
            return change
        break
    raise Corrupt(f"no change of key {key!r} at revision {revision}")


def visible(
    engine: Engine, meta: Meta, start: bytes, end: bytes | None, revision: int, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Yields the keys that existed at `revision`, each with its record as of that revision."""
    heads = engine.scan(b"h" + start, keys.HEAD_END if end is None else b"h" + end, reverse=reverse)
    if revision == meta.revision:
        for record_key, record in heads:
            yield record_key[1:], record
        return
    # Keys that were deleted after `revision` have no head, but they have a version marker.
    marked = _marked_keys(engine, start, end, reverse)
    head, key = next(heads, None), next(marked, None)
    while head is not None or key is not None:
        if head is None or (key is not None and (key > head[0][1:] if reverse else key < head[0][1:])):
            assert key is not None
            found = _replaced_after(engine, key, revision, None)
            if found is not None:
                yield key, found
            key = next(marked, None)
            continue
        if key == head[0][1:]:
            key = next(marked, None)
        found = head[1]
        if unpack_head(found)[1] > revision:
            found = _replaced_after(engine, head[0][1:], revision, found)
        if found is not None:
            yield head[0][1:], found
        head = next(heads, None)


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
