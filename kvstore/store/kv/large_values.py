"""Stores large values in records of their own, so that listing keys or changing a deadline needs no value.

A head is the record of a key's newest version. If the value is large, the head holds a `records.Reference` in
place of its value. All versions that keep the value share its record. The change that replaces the value
names the record, so compaction deletes it together with the last version that refers to it.

A tablet begins to do this with its first `SeparateValues`, so earlier entries replay unchanged.
"""

from collections.abc import Iterator
from typing import Final

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys, records
from kvstore.store.kv.ops import SeparateValues
from kvstore.store.ops import applies
from kvstore.store.results import OK, Ok
from kvstore.store.write_batch import WriteBatch

PAGE_KEYS_MAX: Final = 1000
PAGE_BYTES_MAX: Final = 1 << 20
"""One `SeparateValues` op stops once it has read `PAGE_KEYS_MAX` heads or this many bytes. All replicas must
stop at the same key, so changing these bounds changes the log's format."""
MANY_KEYS: Final = 512
"""A tablet begins to separate once it has this many keys, even if no value is large. That is cheap while it
is small, and later leaders need not search it."""


def separate(batch: WriteBatch, key: bytes, head: bytes) -> None:
    """Moves the value out of the key's current head, if it is large."""
    if not _has_large_value(head):
        return
    if batch.get(keys.SEPARATION) is None:
        batch.wants_separation = True
        return
    place = keys.value(batch.revision, key)
    # `place` is already taken if the key gets a second large value at the same revision. The history still
    # needs the first value, so the second value stays in the head.
    if batch.get(place) is None:
        short_head, batch.writes[place] = records.split_head(head, place)
        batch.set_head(keys.HEAD + key, short_head)


def release(batch: WriteBatch, old: bytes) -> None:
    """Lets compaction delete the large value of the head `old` later. Call this when the current change
    replaces or deletes that value."""
    if old[0] & records.HAS_REFERENCE:
        reference = records.reference_of(old)
        batch.others.append(reference.place)
        batch.others_bytes += reference.value_bytes


def needs_separation(engine: Engine, has_many_keys: bool) -> bool:
    """Whether the leader should propose a `SeparateValues` op. Once begun, separation goes on until all keys
    are checked. It is not begun for a tablet with few keys and no large value."""
    if (start := engine.get(keys.SEPARATION)) is not None:
        return start != keys.HEAD_END
    return has_many_keys or any(_has_large_value(head) for _, head in engine.scan(keys.HEAD, keys.HEAD_END))


@applies(SeparateValues)
def _apply_separate(batch: WriteBatch, op: SeparateValues) -> Ok:
    start = batch.get(keys.SEPARATION) or keys.HEAD
    if start != keys.HEAD_END:
        large, batch.writes[keys.SEPARATION] = _page(batch.long_scan(start, keys.HEAD_END))
        for record_key, head in large:
            separate(batch, record_key[1:], head)
        batch.spend(PAGE_KEYS_MAX)
        # Every replica notes this, because any of them may become the leader and have to continue.
        batch.wants_separation = True
    return Ok(OK)


def _page(heads: Iterator[tuple[bytes, bytes]]) -> tuple[list[tuple[bytes, bytes]], bytes]:
    """Reads one page of heads. Returns those with a large value, and the start of the next page."""
    large: list[tuple[bytes, bytes]] = []
    byte_count = 0
    for count, (record_key, head) in enumerate(heads):
        if count == PAGE_KEYS_MAX or byte_count >= PAGE_BYTES_MAX:
            return large, record_key
        byte_count += len(head)
        if _has_large_value(head):
            large.append((record_key, head))
    return large, keys.HEAD_END


def _has_large_value(head: bytes) -> bool:
    return not head[0] & records.HAS_REFERENCE and records.value_bytes(head) > records.HEAD_VALUE_BYTES_MAX
