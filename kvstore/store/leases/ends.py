"""Deletes the keys of an ended lease in one shard.

A lease id gets a new generation number each time it is granted. A shard is registered with a lease before any
of its keys is attached. `not_after` is a deadline in the shard clock, after which a shard refuses the op.

Each registered shard gets `Ended` ops until it has no keys of that generation left. The shard first writes a
tombstone, so that a late put is refused, and then deletes a slice of the keys with each op. The op is
idempotent.
"""

import heapq
from collections.abc import Iterator
from typing import Final

from kvstore.store import deadlines
from kvstore.store.format import keys
from kvstore.store.format.records import CHANGE_DELETE, CHANGE_EXPIRE
from kvstore.store.kv import mvcc
from kvstore.store.leases.apply import EXPIRED
from kvstore.store.leases.ops import ENDED, Ended, EndedResult
from kvstore.store.ops import applies
from kvstore.store.results import OK
from kvstore.store.slices import Steps
from kvstore.store.write_batch import WriteBatch

TOMBSTONE_MS: Final = 600_000
"""How long a tombstone stays. It must outlive every put in flight. The deadline (`not_after`) of such a put
is at most a minute or two after the lease's end (`node/leases/keepalive.py`). The remaining time is a margin
for shard clocks that stood still."""
KEYS_MAX: Final = 1000
"""Caps the `limit` of an `Ended` op."""

type Written = dict[bytes, bytes | None]


@applies(Ended)
def apply_ended(batch: WriteBatch, op: Ended) -> Steps[EndedResult]:
    limit = room = min(op.limit, KEYS_MAX)
    written = _written_since(batch)
    finished = []
    for lease_id, generation, kind in op.generations:
        _write_tombstone(batch, lease_id, generation)
        deleted, is_finished = yield from _delete(batch, written, lease_id, generation, kind, room)
        room -= deleted
        finished.append(is_finished)
    return EndedResult(OK, batch.revision, limit - room, finished)


def _delete(
    batch: WriteBatch, written: Written, lease_id: bytes, generation: int, kind: int, room: int
) -> Steps[tuple[int, bool]]:
    """Deletes up to `room` unlocked keys of one generation. Returns their number, and whether no key is
    left."""
    change = CHANGE_EXPIRE if kind == EXPIRED else CHANGE_DELETE
    deleted = held = 0
    for key in _keys_of(batch, written, lease_id, generation):
        if deleted == room or held == KEYS_MAX:
            return deleted, False
        if batch.intents.spares(key, ENDED):
            held += 1
        else:
            mvcc.remove(batch, key, change)
            deleted += 1
        if batch.spend():
            yield
    return deleted, held == 0


def _write_tombstone(batch: WriteBatch, lease_id: bytes, generation: int) -> None:
    record_key = keys.lease_tombstone(lease_id, generation)
    if batch.get(record_key) is None:
        batch.writes[record_key] = b""
        batch.set_deadline(batch.clock_ms + TOMBSTONE_MS, deadlines.LEASE_TOMBSTONE, record_key[1:])


def expire_tombstone(batch: WriteBatch, due_ms: int, subject: bytes) -> bool:
    batch.writes[keys.LEASE_TOMBSTONE + subject] = None
    batch.remove_deadline(due_ms, deadlines.LEASE_TOMBSTONE, subject)
    return True


def _written_since(batch: WriteBatch) -> Written:
    """Returns the records that attach a key to a lease (`LEASED_KEY`) and that this batch has changed. A
    deleted record has the value None."""
    return {
        key: value
        for layer in (batch.pending, batch.writes)
        for key, value in layer.items()
        if key.startswith(keys.LEASED_KEY)
    }


def _keys_of(batch: WriteBatch, written: Written, lease_id: bytes, generation: int) -> Iterator[bytes]:
    """Yields the generation's keys in order, merging the engine's records with this batch's writes."""
    prefix = keys.leased_keys_of(lease_id, generation)
    added = sorted(key for key, value in written.items() if value is not None and key.startswith(prefix))
    stored = (
        key
        for key, _ in batch.stored_in_pages(prefix, keys.leased_keys_of(lease_id, generation + 1))
        if key not in written
    )
    for record_key in heapq.merge(stored, added):
        # Skip keys that this op has already deleted: it may name a generation twice.
        if batch.writes.get(record_key, b"") is not None:
            yield record_key[len(prefix) :]
