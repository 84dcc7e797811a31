"""Reads and changes the keys of one queue, and keeps its summary up to date. `layout.py` describes the
keys."""

from collections.abc import Iterator
from itertools import islice

import msgspec

from kvstore.reserved import is_queue_key
from kvstore.store import outages
from kvstore.store.format import keys, records
from kvstore.store.format.records import CHANGE_DELETE, NO_ATTRIBUTES, Attributes
from kvstore.store.kv import mvcc
from kvstore.store.ops import INT64_MAX
from kvstore.store.queues import hold_index
from kvstore.store.queues.hold_index import HoldIndex
from kvstore.store.queues.layout import (
    DELAYED_IDS,
    Death,
    Hold,
    Layout,
    Summary,
    decoded,
    due_key_of,
    due_parts,
    encoded,
    hold_in,
    hold_key_of,
    id_in,
    item_attributes,
    tag_in,
)
from kvstore.store.queues.ops import Append, HolderOp
from kvstore.store.queues.order import Due
from kvstore.store.results import Ok
from kvstore.store.write_batch import WriteBatch


def _read(batch: WriteBatch, key: bytes) -> bytes | None:
    head = batch.head(keys.HEAD + key)
    return None if head is None else records.value_and_attributes(head, batch)[0]


def _write(
    batch: WriteBatch, key: bytes, value: bytes | None, attributes: Attributes = NO_ATTRIBUTES
) -> None:
    old = batch.head(keys.HEAD + key)
    if value is not None:
        mvcc.write_head(batch, key, old, value, attributes)
    elif old is not None:
        mvcc.remove(batch, key, CHANGE_DELETE, old)


def adopt_hold(batch: WriteBatch, key: bytes, value: bytes, clock_ms: int) -> None:
    """Writes the hold of a queue item that was copied from another cluster, replacing any hold with the same
    key. Its deadline is converted to this shard's clock; `clock_ms` is the other cluster's clock at the time
    of the copy. The conversion never lowers a deadline, so `Summary.floor_ms` remains a lower bound."""
    if (copied := hold_in(key, value)) is None:
        return
    hold_index.reset(batch)
    if (old := hold_in(key, _read(batch, key))) is not None:
        _write(batch, due_key_of(key, old), None)
    hold = copied.moved(clock_ms, batch.clock_ms)
    hold.outages_ms = outages.total_ms(batch)
    _write(batch, key, encoded(hold))
    _write(batch, due_key_of(key, hold), b"")


def index_hold(batch: WriteBatch, due_key: bytes) -> None:
    if is_queue_key(due_key):
        (due_ms, item_id), hold = due_parts(due_key), decoded(_read(batch, hold_key_of(due_key)), Hold)
        batch.writes[hold_index.record_key(tag_in(due_key), due_ms, item_id, hold)] = keys.number(due_ms)


class StoredQueue:
    """Reads and changes one queue for one op. Use it in a `with` block, which writes the summary at its
    end."""

    def __init__(self, batch: WriteBatch, name: bytes) -> None:
        self.batch = batch
        self.keys = Layout(name)
        self._stored = self.read(self.keys.summary)
        # A new queue's ids start above the shard's revision. Each put raises the revision, so an earlier
        # queue of this name cannot have used them.
        self.summary = decoded(self._stored, Summary) or Summary(batch.revision + 1, batch.revision + 1)
        self._wakes_takes = False
        """Whether to write the summary even if it is unchanged, because waiting takes watch it."""
        self.has_extended = False
        """Whether `due` has met extended holds, behind which more items may be due."""

    def __enter__(self) -> StoredQueue:
        self.batch.share_revision(True)
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.write_summary()
        self.batch.share_revision(False)

    def write_summary(self) -> None:
        summary = self.summary
        if summary.serial <= self.batch.revision:
            summary.serial = 0
        value = encoded(summary) if summary.has_items or summary.serial else None
        if value != self._stored or self._wakes_takes:
            self.write(self.keys.summary, value)

    def read(self, key: bytes) -> bytes | None:
        return _read(self.batch, key)

    def write(self, key: bytes, value: bytes | None) -> None:
        _write(self.batch, key, value)

    def item_bytes(self, item_id: int) -> int:
        head = self.batch.head(keys.HEAD + self.keys.item(item_id))
        return 0 if head is None else records.value_bytes(head)

    def hold(self, item_id: int) -> Hold | None:
        return decoded(self.read(self.keys.hold(item_id)), Hold)

    def hold_of(self, op: HolderOp[Ok]) -> Hold | None:
        """Returns the item's hold if the op has its secret and it has not expired, and else None."""
        hold = self.hold(op.item_id)
        return hold if hold is not None and hold.secret == op.secret and self._lasts(hold) else None

    def _lasts(self, hold: Hold) -> bool:
        clock_ms = self.batch.clock_ms
        return clock_ms < hold.due_ms or clock_ms < hold.ends_ms(outages.total_ms(self.batch))

    def write_hold(self, item_id: int, hold: Hold, old_due_ms: int | None) -> None:
        summary = self.summary
        summary.floor_ms = min(summary.floor_ms, hold.due_ms) if summary.hold_count else hold.due_ms
        if old_due_ms is None:
            summary.hold_count += 1
        if old_due_ms != hold.due_ms:
            if old_due_ms is not None:
                self.write(self.keys.due(old_due_ms, item_id), None)
            self.write(self.keys.due(hold.due_ms, item_id), b"")
        self._update_index(item_id, hold, old_due_ms)
        self.write(self.keys.hold(item_id), encoded(hold))

    def _update_index(self, item_id: int, hold: Hold | None, old_due_ms: int | None) -> None:
        """Call this while the old hold is still stored."""
        batch, tag = self.batch, self.keys.tag
        cursor = batch.get(keys.HOLD_INDEX_CURSOR)
        batch.wants_hold_index |= cursor != hold_index.WHOLE
        if cursor is None:
            return
        if old_due_ms is not None:
            batch.writes[hold_index.record_key(tag, old_due_ms, item_id, self.hold(item_id))] = None
        if hold is not None:
            batch.writes[hold_index.record_key(tag, hold.due_ms, item_id, hold)] = keys.number(hold.due_ms)
            # An item that is given back usually wakes the waiting takes by lowering the summary's `floor_ms`.
            # But a hold that an outage has extended keeps that in the past, so wake them explicitly.
            self._wakes_takes |= not hold.secret

    def first_holds(self, count: int) -> list[tuple[int, int]]:
        """Returns (deadline, item id) of the `count` holds that end first, and raises `Summary.floor_ms` to
        the earliest."""
        summary = self.summary
        start, end = (keys.HEAD + self.keys.due(due_ms) for due_ms in (summary.floor_ms, INT64_MAX))
        found = [due_parts(key) for key, _ in islice(self.batch.scan(start, end), count)]
        if found:
            summary.floor_ms = found[0][0]
        if len(found) < count:
            summary.hold_count = len(found)
        return found

    def has_overdue(self) -> bool:
        """Whether a hold is past its stored deadline, which an outage may have extended."""
        return any(due_ms <= self.batch.clock_ms for due_ms, _ in self.first_holds(1))

    def due(self, count: int) -> Iterator[Due]:
        """Yields about `count` items whose hold or delay has ended, except those that a prepared transaction
        acknowledges. Without a whole index it also meets extended holds, and stores their new deadlines."""
        clock_ms = self.batch.clock_ms
        if not self.summary.may_have_due(clock_ms):
            return
        pinned = {*self.batch.intents.written_under(self.keys.item_pins)}
        for due_ms, item_id in self._candidates(count + len(pinned)):
            if due_ms <= clock_ms and self.keys.item_pin(item_id) not in pinned:
                hold = self.hold(item_id) or Hold(b"", 0, 0, due_ms)
                if hold.secret and hold.due_ms == due_ms and self._lasts(hold):
                    outages_ms = outages.total_ms(self.batch)
                    self.write_hold(item_id, hold.until(hold.ends_ms(outages_ms), outages_ms), due_ms)
                    self.has_extended = True
                    continue
                hold = hold.run_out(self.batch.get(keys.CLOSED_UNTIL)) if hold.secret else hold
                yield Due(item_id, msgspec.structs.replace(hold, due_ms=due_ms))

    def _candidates(self, count: int) -> list[tuple[int, int]]:
        if not hold_index.is_whole(self.batch):
            return self.first_holds(count)
        if not self.has_overdue():
            return []
        return HoldIndex(self.batch, self.keys.tag, self.summary.floor_ms).ended(self.batch.clock_ms, count)

    def append(self, op: Append) -> int:
        summary = self.summary
        summary.serial = max(summary.serial, self.batch.revision) + 1
        if op.delay_ms:
            # Skip ids that are in use: a restored queue may have got its ids from a shard with a higher
            # revision.
            while self.read(self.keys.item(DELAYED_IDS + summary.serial)) is not None:
                summary.serial += 1
            item_id = DELAYED_IDS + summary.serial
            self.schedule(item_id, op.delay_ms)
        else:
            item_id, summary.next_id = summary.next_id, summary.next_id + 1
        _write(self.batch, self.keys.item(item_id), op.value, item_attributes(op.unix_ms))
        return item_id

    def is_fresh(self, item_id: int) -> bool:
        is_in_range = self.summary.first_id <= item_id < self.summary.next_id
        return is_in_range and self.batch.head(keys.HEAD + self.keys.item(item_id)) is not None

    def fresh_ids(self, first_id: int, count: int) -> list[int]:
        """Returns the ids of up to `count` fresh items, from `first_id` on."""
        if not self.summary.gap_count:
            return [*range(first_id, self.summary.next_id)[:count]]
        start, end = (keys.HEAD + self.keys.item(each) for each in (first_id, self.summary.next_id))
        return [id_in(key) for key, _ in islice(self.batch.scan(start, end), count)]

    def forget_fresh(self, item_id: int) -> None:
        """Records in the summary that a fresh item is taken or deleted."""
        summary = self.summary
        if item_id != summary.first_id:
            summary.gap_count += 1
        elif not summary.gap_count:
            summary.first_id += 1
        else:
            [summary.first_id] = self.fresh_ids(item_id + 1, 1) or [summary.next_id]
            summary.gap_count = max(0, summary.gap_count - (summary.first_id - item_id - 1))

    def schedule(self, item_id: int, delay_ms: int) -> None:
        self.write_hold(item_id, Hold(b"", 0, 0, self.batch.clock_ms + delay_ms, is_scheduled=True), None)

    def delete(self, item_id: int, due_ms: int | None) -> None:
        self.write(self.keys.item(item_id), None)
        if due_ms is not None:
            self._delete_hold(item_id, due_ms)

    def _delete_hold(self, item_id: int, due_ms: int) -> None:
        self._update_index(item_id, None, due_ms)
        self.write(self.keys.hold(item_id), None)
        self.write(self.keys.due(due_ms, item_id), None)
        self.summary.hold_count -= 1

    def bury(self, item_id: int, hold: Hold, error: str) -> None:
        """Turns an item into a dead letter."""
        self._delete_hold(item_id, hold.due_ms)
        self.write(self.keys.death(item_id), msgspec.json.encode(Death(hold.taken_count, error)))
        self.summary.dead_count += 1

    def dead_ids(self, first_id: int, last_id: int, count: int) -> list[int]:
        if not self.summary.dead_count or first_id > last_id:
            return []
        start, end = (keys.HEAD + self.keys.death(each) for each in (first_id, last_id + 1))
        found = [id_in(key) for key, _ in islice(self.batch.scan(start, end), count)]
        if (first_id, last_id) == (0, INT64_MAX) and len(found) < count:
            self.summary.dead_count = len(found)
        return found

    def forget_death(self, item_id: int) -> None:
        self.write(self.keys.death(item_id), None)
        self.summary.dead_count = max(0, self.summary.dead_count - 1)
