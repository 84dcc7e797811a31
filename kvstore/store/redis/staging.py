"""Collects the parts of a write that is too large for one log entry, in records that no reader sees.

A shard stages one write at a time, and `keys.STAGING` lists its records. `CommitStaged` applies them
(`apply.py`). They are dropped by the next write's first part, a new term, a split or `DropStaged`.
"""

from collections.abc import Callable, Iterator

import msgspec

from kvstore.store.format import keys
from kvstore.store.ops import applies
from kvstore.store.redis.ops import DropStaged, StageAnswer, StageWrites, WriteAndTouch, WriteResult
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import OK, Ok
from kvstore.store.write_batch import WriteBatch

type Get = Callable[[bytes], bytes | None]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


@applies(StageWrites)
def _apply_stage_writes(batch: WriteBatch, op: StageWrites) -> WriteResult:
    return _stage(batch, op, keys.staged_writes(op.number), _encode((op.guards, op.writes, op.touched)))


@applies(StageAnswer)
def _apply_stage_answer(batch: WriteBatch, op: StageAnswer) -> WriteResult:
    identity = RequestIdentity(*op.identity)  # type: ignore[misc]
    # A piece is written to its final place, so it must not replace one of an answer that was given.
    if not batch.sessions.is_new(identity):
        return WriteResult(OK, batch.revision, True)
    return _stage(batch, op, keys.answer_piece(identity.session, identity.sequence, op.index), op.piece)


def _stage(batch: WriteBatch, op: StageWrites | StageAnswer, record_key: bytes, record: bytes) -> WriteResult:
    if op.term == batch.term and op.number == 0:
        drop(batch)
    staged = record_keys(batch.get)
    is_void = op.term != batch.term or op.number != len(staged)
    if not is_void:
        batch.writes[record_key], batch.writes[keys.STAGING] = record, _encode([*staged, record_key])
    return WriteResult(OK, batch.revision, is_void)


@applies(DropStaged)
def _apply_drop(batch: WriteBatch, op: DropStaged) -> Ok:
    if op.term == batch.term:
        drop(batch)
    return Ok(OK)


def drop(batch: WriteBatch, kept: frozenset[bytes] = frozenset()) -> None:
    """Deletes the staged records, except those in `kept`."""
    if staged := record_keys(batch.get):
        batch.writes.update((key, None) for key in (*staged, keys.STAGING) if key not in kept)


def record_keys(get: Get) -> list[bytes]:
    record = get(keys.STAGING)
    return [] if record is None else list(_decode(record))


def parts(get: Get, term: int) -> Iterator[WriteAndTouch]:
    """Yields each staged `StageWrites` as a write of its own. Only one is in memory at a time."""
    for key in record_keys(get):
        if key.startswith(keys.STAGED_WRITES) and (record := get(key)) is not None:
            guards, writes, touched = _decode(record)
            yield WriteAndTouch(term, 0, guards, writes, [], [], touched)
