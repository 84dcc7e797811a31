"""Applies the committed writes of Redis commands to the store, and handles the expiry of Redis keys."""

from collections.abc import Container
from itertools import islice
from typing import Final

import msgspec

from kvstore.store.format import keys, records
from kvstore.store.format.records import CHANGE_DELETE, NO_ATTRIBUTES, Attributes, unpack_head
from kvstore.store.kv import mvcc
from kvstore.store.ops import applies
from kvstore.store.redis import ops, staging
from kvstore.store.redis.space import (
    EVENT_SETTINGS,
    NAME_AT,
    PREFIXES,
    PUBLISHED,
    database_of,
    dropped_key,
    is_named_key,
    unpack_events,
)
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import OK
from kvstore.store.slices import Steps
from kvstore.store.write_batch import WriteBatch

PART_CHANGES: Final = 500
"""The most changes in one change record of a staged write. This number is part of the log's format."""


@applies(ops.ShrinkAndTouch)
@applies(ops.WriteAndTouch)
@applies(ops.WriteShrink)
@applies(ops.Write)
def _apply_write(batch: WriteBatch, op: ops.Write) -> Steps[ops.WriteResult]:
    # Decoding a log entry leaves nested structs as lists, so each `RequestIdentity` is rebuilt here.
    replies = [(RequestIdentity(*parts), packed) for parts, packed in op.replies]  # type: ignore[misc]
    is_void = yield from _is_void(batch, op)
    if is_void or not all(batch.sessions.is_new(identity) for identity, _ in replies):
        return ops.WriteResult(OK, batch.revision, True)
    batch.share_revision(True)
    touched = set(op.touched) if isinstance(op, ops.WriteAndTouch) else ()
    transient = yield from _write_keys(batch, op.writes, set(op.keeps), touched)
    return _finish(batch, transient, replies)


@applies(ops.CommitStaged)
def _apply_commit(batch: WriteBatch, op: ops.CommitStaged) -> Steps[ops.WriteResult]:
    replies = [(RequestIdentity(*parts), packed) for parts, packed in op.replies]  # type: ignore[misc]
    if op.term != batch.term:
        return ops.WriteResult(OK, batch.revision, True)
    staged = staging.record_keys(batch.get)
    is_whole = len(staged) == op.part_count and all(batch.sessions.is_new(each) for each, _ in replies)
    if not is_whole or (yield from _has_void_part(batch)):
        staging.drop(batch)
        return ops.WriteResult(OK, batch.revision, True)
    transient = yield from _write_parts(batch, set(op.keeps))
    pieces = [key for identity, _ in replies for key in batch.sessions.keep_pieces(batch, identity, staged)]
    staging.drop(batch, frozenset(pieces))
    return _finish(batch, transient, replies)


def _has_void_part(batch: WriteBatch) -> Steps[bool]:
    for part in staging.parts(batch.get, batch.term):
        if (yield from _is_void(batch, part)):
            return True
        if batch.spend(len(part.writes) // 2):
            yield
    return False


def _write_parts(batch: WriteBatch, keeps: Container[bytes]) -> Steps[list[bytes]]:
    """Writes all staged keys at one revision, whose changes are logged in parts."""
    batch.close_changes()
    batch.share_revision(True)
    transient: list[bytes] = []
    ordinal = 0
    for part in staging.parts(batch.get, batch.term):
        writes, touched = iter(part.writes.items()), set(part.touched)
        while some := dict(islice(writes, PART_CHANGES)):
            transient += yield from _write_keys(batch, some, keeps, touched)
            if count := len(batch.changes) // records.CHANGE_FIELDS:
                batch.close_part(ordinal, with_markers_ahead=True)
                ordinal += count
        if batch.spend(len(part.guards) // 2):
            yield
    return transient


def _write_keys(
    batch: WriteBatch,
    writes: dict[bytes, ops.Record | None],
    keeps: Container[bytes],
    touched: Container[bytes],
) -> Steps[list[bytes]]:
    """Returns the keys of the HTTP API that were created and deleted within this write."""
    transient = []
    record_keys = [keys.HEAD + key for key in writes]
    yield from batch.fetch_heads(record_keys)
    for (key, record), record_key in zip(writes.items(), record_keys, strict=True):
        old = batch.head(record_key)
        if record is not None:
            value, deadline_ms = record
            attributes = NO_ATTRIBUTES if deadline_ms is None else Attributes(None, None, deadline_ms)
            if old is not None and key in keeps:
                attributes = records.attributes_of(old)._replace(deadline_ms=deadline_ms)
            mvcc.write_head(batch, key, old, None if key in touched else value, attributes)
        elif old is not None:
            mvcc.remove(batch, key, CHANGE_DELETE, old)
        elif is_named_key(key):
            # The key was created and deleted within this log entry. Record the deletion for WATCH to see.
            mvcc.log_deletion(batch, key)
        elif database_of(key) is None:
            transient.append(key)
        if batch.spend():
            yield
    return transient


def _finish(
    batch: WriteBatch, transient: list[bytes], replies: list[tuple[RequestIdentity, bytes]]
) -> ops.WriteResult:
    batch.share_revision(False)
    for key in transient:
        batch.transient.add(key, batch.revision)
    for identity, packed in replies:
        batch.sessions.keep_decided(batch, identity, [OK, packed])
    return ops.WriteResult(OK, batch.revision, False)


def _is_void(batch: WriteBatch, op: ops.Write) -> Steps[bool]:
    intents = batch.intents
    if op.term != batch.term or (intents.prepared_count and intents.is_blocked(op.guards, op.writes)):
        return True
    if op.revision != batch.revision or isinstance(op, ops.WriteAndTouch):
        for key, revision in op.guards.items():
            head = batch.head(keys.HEAD + key)
            if revision != (0 if head is None else unpack_head(head)[1]):
                return True
            if batch.spend():
                yield
    return False


def note_dropped(batch: WriteBatch, key: bytes, head: bytes) -> None:
    """Call this when `key` expires. If it held a collection, its members are queued for deletion."""
    dropped = dropped_key(key, records.beginning_of(head))
    if dropped is not None and dropped not in batch.intents.locks:
        mvcc.write_head(batch, dropped, batch.head(keys.HEAD + dropped), b"", NO_ATTRIBUTES)


def publish_expired(batch: WriteBatch, expired: list[bytes]) -> None:
    """Publishes the keyspace notification `expired` for those of these keys that Redis clients see. The
    stored format is that of `ports/redis/service/messages.py`."""
    names: dict[int, list[bytes]] = {}
    for key in filter(is_named_key, expired):
        if (database := database_of(key)) is not None:
            names.setdefault(database, []).append(key[len(PREFIXES[database]) + NAME_AT :])
    for database, some in names.items():
        head, key = batch.head(keys.HEAD + EVENT_SETTINGS[database]), PREFIXES[database] + PUBLISHED
        flags = b"" if head is None else unpack_events(records.value_and_attributes(head, batch)[0])[1]
        route = 2 * (b"K" in flags) + 4 * (b"E" in flags)
        if route and (b"x" in flags or b"A" in flags) and key not in batch.intents.locks:
            value = msgspec.msgpack.encode([(name, b"expired", route) for name in some])
            mvcc.write_head(batch, key, batch.head(keys.HEAD + key), value, NO_ATTRIBUTES)
