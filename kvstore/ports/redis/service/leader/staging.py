"""Cuts a write that is too large for one log entry into the ops that stage it (`store/redis/staging.py`).

Above 14 MiB or 50,000 records, the leader *stages* its op in hidden records, 1 MiB an entry. A last entry
checks all guards, and applies it at one revision. Reads that are under way start again. The origin reads a
large reply from the shard, in pieces; so at a node without a replica, even a large read goes through the
log. Expiry waits while an op with many guards commits or runs again, or it could void every run.
"""

from collections.abc import Iterator, Mapping
from itertools import count
from typing import Final

from kvstore.store.redis.ops import StageAnswer, StageWrites, Write, WriteAndTouch
from kvstore.store.request_identity import RequestIdentity

PART_BYTES: Final = 1 << 20
PART_RECORDS: Final = 5000
"""A part ends with the record that reaches either number."""


def parts_of(op: Write, answers: list[tuple[RequestIdentity, bytes]]) -> Iterator[StageWrites | StageAnswer]:
    numbers = count()
    touched = set(op.touched) if isinstance(op, WriteAndTouch) else set()
    for guards in _cut(op.guards):
        yield StageWrites(op.term, next(numbers), guards, {}, [])
    for writes in _cut(op.writes):
        guards = {key: op.guards[key] for key in writes if key in touched}
        yield StageWrites(op.term, next(numbers), guards, writes, list(guards))
    for identity, answer in answers:
        for index, start in enumerate(piece_starts(answer)):
            yield StageAnswer(op.term, next(numbers), identity, index, answer[start : start + PART_BYTES])


def piece_starts(answer: bytes) -> range:
    return range(0, len(answer), PART_BYTES)


def _cut[T](by_key: Mapping[bytes, T]) -> Iterator[dict[bytes, T]]:
    part: dict[bytes, T] = {}
    byte_count = 0
    for key, record in by_key.items():
        part[key] = record
        byte_count += len(key) + (len(record[0]) if isinstance(record, tuple) else 0)
        if byte_count >= PART_BYTES or len(part) >= PART_RECORDS:
            yield part
            part, byte_count = {}, 0
    if part:
        yield part
