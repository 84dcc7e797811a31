"""Applies the ops of work queues. `layout.py` describes their keys.

Nothing happens when a hold's deadline passes: its token is void from then on, and the next take finds it. So
a queue needs no timer, and a copy of its keys at any revision is a whole queue. An op's changes share one
revision, and it writes no key twice.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

import msgspec

from kvstore.store.format import keys, records
from kvstore.store.format.records import CHANGE_DELETE, NO_ATTRIBUTES
from kvstore.store.kv import mvcc
from kvstore.store.ops import INT64_MAX, applies
from kvstore.store.queues.layout import Hold, Layout, Summary, decoded, due_key_of, due_parts, hold_in
from kvstore.store.queues.ops import Acknowledge, Enqueue, Extend, GiveBack, HolderOp, Purge, Take
from kvstore.store.results import ITEM_LOST, OK, REFUSED, Ok, Result
from kvstore.store.slices import Steps
from kvstore.store.write_batch import WriteBatch

PURGED_MAX: Final = 1000
"""The most items that one op deletes. It also stops at `mvcc.RANGE_BYTES_MAX`."""

_encode = msgspec.json.Encoder().encode


def _read(batch: WriteBatch, key: bytes) -> bytes | None:
    head = batch.head(keys.HEAD + key)
    return None if head is None else records.value_and_attributes(head)[0]


def _write(batch: WriteBatch, key: bytes, value: bytes | None) -> None:
    old = batch.head(keys.HEAD + key)
    if value is not None:
        mvcc.write_head(batch, key, old, value, NO_ATTRIBUTES)
    elif old is not None:
        mvcc.remove(batch, key, CHANGE_DELETE, old)


def adopt_hold(batch: WriteBatch, key: bytes, value: bytes, clock_ms: int) -> None:
    """Writes a hold that was copied when its shard's clock was at `clock_ms`, in place of any that has its
    key. This shard's clock is ahead of that one, so the summary's floor stays true."""
    if (copied := hold_in(key, value)) is None:
        return
    if (old := hold_in(key, _read(batch, key))) is not None:
        _write(batch, due_key_of(key, old), None)
    hold = copied.moved(clock_ms, batch.clock_ms)
    _write(batch, key, _encode(hold))
    _write(batch, due_key_of(key, hold), b"")


class StoredQueue:
    """Reads and changes one queue for one op, as a context manager. Its end writes the summary."""

    def __init__(self, batch: WriteBatch, name: bytes) -> None:
        self.batch = batch
        self.keys = Layout(name)
        self._stored = self.read(self.keys.summary)
        # Each put takes a revision, so these ids exceed all that an earlier queue of this name has had.
        self.summary = decoded(self._stored, Summary) or Summary(batch.revision + 1, batch.revision + 1)

    def __enter__(self) -> StoredQueue:
        self.batch.share_revision(True)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        summary = self.summary
        value = _encode(summary) if summary.fresh_count > 0 or summary.hold_count > 0 else None
        if kind is None and value != self._stored:
            self.write(self.keys.summary, value)
        self.batch.share_revision(False)

    def read(self, key: bytes) -> bytes | None:
        return _read(self.batch, key)

    def write(self, key: bytes, value: bytes | None) -> None:
        _write(self.batch, key, value)

    def hold_of(self, op: HolderOp[Ok]) -> Hold | None:
        """The hold that the op's token names, unless it has ended."""
        hold = decoded(self.read(self.keys.hold(op.item_id)), Hold)
        is_held = hold is not None and hold.secret == op.secret and self.batch.clock_ms < hold.due_ms
        return hold if is_held else None

    def write_hold(self, item_id: int, hold: Hold, old_due_ms: int | None) -> None:
        summary = self.summary
        summary.floor_ms = min(summary.floor_ms, hold.due_ms) if summary.hold_count else hold.due_ms
        if old_due_ms is None:
            summary.hold_count += 1
        if old_due_ms != hold.due_ms:
            if old_due_ms is not None:
                self.write(self.keys.due(old_due_ms, item_id), None)
            self.write(self.keys.due(hold.due_ms, item_id), b"")
        self.write(self.keys.hold(item_id), _encode(hold))

    def first_holds(self, count: int) -> list[tuple[int, int]]:
        """The deadlines and item ids of the holds that end first. It raises the floor to the first."""
        summary = self.summary
        start, end = (keys.HEAD + self.keys.due(due_ms) for due_ms in (summary.floor_ms, INT64_MAX))
        found = [due_parts(key) for key, _ in islice(self.batch.scan(start, end), count)]
        if found:
            summary.floor_ms = found[0][0]
        if len(found) < count:
            summary.hold_count = len(found)
        return found

    def next_item(self) -> tuple[int, int | None] | None:
        """Chooses the item to take. Returns its id, and the deadline of its last hold if it has had one."""
        summary, clock_ms = self.summary, self.batch.clock_ms
        if summary.may_have_due(clock_ms):
            for due_ms, item_id in self.first_holds(1):
                if due_ms <= clock_ms:
                    return item_id, due_ms
        if summary.fresh_count <= 0:
            return None
        summary.first_id += 1
        return summary.first_id - 1, None

    def delete(self, item_id: int, due_ms: int | None) -> None:
        self.write(self.keys.item(item_id), None)
        if due_ms is not None:
            self.write(self.keys.hold(item_id), None)
            self.write(self.keys.due(due_ms, item_id), None)
            self.summary.hold_count -= 1


@applies(Enqueue)
def _enqueue(batch: WriteBatch, op: Enqueue) -> Result:
    with StoredQueue(batch, op.name) as queue:
        item_id = queue.summary.next_id
        queue.summary.next_id += 1
        queue.write(queue.keys.item(item_id), op.value)
    return [OK, item_id]


@applies(Take)
def _take(batch: WriteBatch, op: Take) -> Result:
    with StoredQueue(batch, op.name) as queue:
        if chosen := queue.next_item():
            item_id, old_due_ms = chosen
            value = queue.read(queue.keys.item(item_id))
            if value is not None:
                old = None if old_due_ms is None else decoded(queue.read(queue.keys.hold(item_id)), Hold)
                deliveries = 1 if old is None else old.deliveries + 1
                hold = Hold(op.secret, deliveries, op.ttl_ms, batch.clock_ms + op.ttl_ms)
                queue.write_hold(item_id, hold, old_due_ms)
                return [OK, item_id, op.secret, deliveries, [value]]
            # Only an incomplete copy of the queue's keys lacks a value.
            queue.delete(item_id, old_due_ms)
    batch.has_refused = True
    return [REFUSED]


@applies(Extend)
def _extend(batch: WriteBatch, op: Extend) -> Result:
    with StoredQueue(batch, op.name) as queue:
        if (hold := queue.hold_of(op)) is None:
            return [ITEM_LOST]
        extended = Hold(hold.secret, hold.deliveries, hold.ttl_ms, batch.clock_ms + hold.ttl_ms, True)
        queue.write_hold(op.item_id, extended, hold.due_ms)
    return [OK, hold.ttl_ms]


@applies(Acknowledge)
def _acknowledge(batch: WriteBatch, op: Acknowledge) -> Result:
    with StoredQueue(batch, op.name) as queue:
        if (hold := queue.hold_of(op)) is None:
            return [ITEM_LOST]
        queue.delete(op.item_id, hold.due_ms)
    return [OK]


@applies(GiveBack)
def _give_back(batch: WriteBatch, op: GiveBack) -> Result:
    with StoredQueue(batch, op.name) as queue:
        hold = queue.hold_of(op)
        if hold is None or (op.is_undelivered and hold.is_confirmed):
            return [ITEM_LOST]
        ended = Hold(b"", hold.deliveries - op.is_undelivered, 0, batch.clock_ms + op.delay_ms)
        queue.write_hold(op.item_id, ended, hold.due_ms)
    return [OK]


@applies(Purge)
def _purge(batch: WriteBatch, op: Purge) -> Steps[Result]:
    with StoredQueue(batch, op.name) as queue:
        summary, count, byte_count = queue.summary, 0, 0
        held = queue.first_holds(PURGED_MAX) if summary.hold_count else []
        fresh = [(None, item_id) for item_id in range(summary.first_id, summary.next_id)[:PURGED_MAX]]
        doomed: list[tuple[int | None, int]] = [*held, *fresh]
        for due_ms, item_id in doomed[:PURGED_MAX]:
            if byte_count >= mvcc.RANGE_BYTES_MAX:
                break
            count, byte_count = count + 1, byte_count + len(queue.read(queue.keys.item(item_id)) or b"")
            queue.delete(item_id, due_ms)
            summary.first_id += due_ms is None
            if batch.spend():
                yield
    return [OK, count, summary.fresh_count > 0 or summary.hold_count > 0]
