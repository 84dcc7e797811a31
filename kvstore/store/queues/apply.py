"""Applies the ops of work queues. `layout.py` describes their keys.

Nothing is written when a worker's hold on an item expires: its token is invalid from then on, and the next
take finds the item. So a queue needs no timer, and a copy of its keys at any revision is a whole queue. An
op's changes share one revision, and it writes no key twice.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from kvstore.phrases import HOLD_RAN_OUT
from kvstore.store import outages
from kvstore.store.format import keys
from kvstore.store.kv import mvcc
from kvstore.store.ops import INT64_MAX, applies
from kvstore.store.queues import hold_index, ops
from kvstore.store.queues.layout import DUES, Hold
from kvstore.store.queues.order import LOOKED_AT_MAX, Due, next_due
from kvstore.store.queues.stored import StoredQueue, index_hold
from kvstore.store.results import ITEM_LOST, OK, REFUSED, Ok, Refusal
from kvstore.store.slices import Steps
from kvstore.store.write_batch import WriteBatch

PURGED_MAX: Final = 1000
"""The most items that one op deletes. It also stops at `mvcc.RANGE_BYTES_MAX`."""


@applies(ops.Enqueue)
def _enqueue(batch: WriteBatch, op: ops.Enqueue) -> ops.EnqueueResult:
    with StoredQueue(batch, op.name) as queue:
        item_id = queue.summary.next_id
        queue.summary.next_id += 1
        queue.write(queue.keys.item(item_id), op.value)
    return ops.EnqueueResult(OK, item_id)


@applies(ops.Append)
def _append(batch: WriteBatch, op: ops.Append) -> ops.EnqueueResult:
    with StoredQueue(batch, op.name) as queue:
        return ops.EnqueueResult(OK, queue.append(op))


@applies(ops.Take)
def _take(batch: WriteBatch, op: ops.Take) -> ops.TakeResult | Refusal:
    with StoredQueue(batch, op.name) as queue:
        taken = _deliver(queue, next(queue.due(1), None), _new_hold(batch, op.secret, op.ttl_ms))
    if taken is None:
        return Refusal([REFUSED])
    return ops.TakeResult(OK, taken.item_id, op.secret, taken.deliveries, taken.item)


@applies(ops.TakeInTurn)
def _take_in_turn(batch: WriteBatch, op: ops.TakeInTurn) -> ops.TakeResult | Refusal:
    with StoredQueue(batch, op.name) as queue:
        taken = _deliver_next(queue, _new_hold(batch, op.secret, op.ttl_ms, op.deliveries_max))
        if taken is None:
            return _no_item(queue)
    return ops.TakeResult(OK, taken.item_id, op.secret, taken.deliveries, taken.item)


@applies(ops.TakeMany)
def _take_many(batch: WriteBatch, op: ops.TakeMany) -> Steps[ops.TakeManyResult | Refusal]:
    with StoredQueue(batch, op.name) as queue:
        rows, byte_count, dead_count = [], 0, queue.summary.dead_count
        for ttl_ms in op.ttls_ms:
            hold = _new_hold(batch, op.secret, ttl_ms, op.deliveries_max)
            hold.span_ms = ttl_ms
            if (taken := _deliver_next(queue, hold, is_ordered=op.is_ordered)) is None:
                break
            rows.append(taken.as_list())
            byte_count += len(taken.item[0] or b"")
            if byte_count >= ops.TAKEN_BYTES_MAX or queue.summary.dead_count - dead_count >= LOOKED_AT_MAX:
                break
            if batch.spend():
                yield
        if op.ttls_ms and not rows:
            return _no_item(queue)
    return ops.TakeManyResult(OK, len(rows), rows, op.secret)


def _new_hold(batch: WriteBatch, secret: bytes, ttl_ms: int, deliveries_max: int = 0) -> Hold:
    due_ms, outages_ms = batch.clock_ms + ttl_ms, outages.total_ms(batch)
    return Hold(secret, 1, ttl_ms, due_ms, deliveries_max=deliveries_max, outages_ms=outages_ms)


def _no_item(queue: StoredQueue) -> Refusal:
    if any(queue.due(1)) or queue.has_extended:
        return Refusal([*ops.TAKE_AGAIN])
    return Refusal([REFUSED, bool(queue.batch.intents.written_under(queue.keys.pins))])


def _deliver_next(queue: StoredQueue, hold: Hold, *, is_ordered: bool = False) -> ops.TakenRow | None:
    summary = queue.summary
    summary.is_fresh_turn &= not is_ordered
    chosen = next_due(summary, _living(queue, hold.deliveries_max))
    if is_ordered and chosen is None and queue.has_extended and queue.has_overdue():
        queue.batch.has_refused = True
        return None  # An item that must go ahead of the fresh ones may be due behind the extended holds.
    if chosen is None or chosen.hold.takes_turns:
        summary.is_fresh_turn = chosen is not None and not is_ordered
    return _deliver(queue, chosen, hold)


def _living(queue: StoredQueue, deliveries_max: int) -> Iterator[Due]:
    """Yields the items whose hold or delay has ended. Those that have used up their deliveries become dead
    letters instead."""
    for due in queue.due(LOOKED_AT_MAX):
        hold = due.hold
        if hold.is_last or 0 < deliveries_max <= hold.deliveries:
            queue.bury(due.item_id, hold, HOLD_RAN_OUT if hold.secret else hold.error)
        else:
            yield due


def _deliver(queue: StoredQueue, due: Due | None, hold: Hold) -> ops.TakenRow | None:
    """Places the new `hold` on the item `due`, or else on the first item that was never taken. Returns None
    if there is none."""
    summary = queue.summary
    if due is not None or summary.fresh_count > 0:
        item_id, old_due_ms = (due.item_id, due.hold.due_ms) if due else (summary.first_id, None)
        if due is None:
            queue.forget_fresh(item_id)
        if (value := queue.read(queue.keys.item(item_id))) is not None:
            if due is not None:
                hold.deliveries, hold.error = due.hold.deliveries + 1, due.hold.error
                hold.excused_count = due.hold.excused_count
            queue.write_hold(item_id, hold, old_due_ms)
            return ops.TakenRow(OK, item_id, hold.taken_count, bool(due and due.hold.secret), [value])
        # The item has no value, which happens only if the queue's keys were copied incompletely. Drop it.
        queue.delete(item_id, old_due_ms)
    queue.batch.has_refused = True
    return None


@applies(ops.Extend)
def _extend(batch: WriteBatch, op: ops.Extend) -> ops.ExtendResult | Refusal:
    with StoredQueue(batch, op.name) as queue:
        if (hold := queue.hold_of(op)) is None:
            return Refusal([ITEM_LOST])
        extended = hold.until(batch.clock_ms + hold.ttl_ms, outages.total_ms(batch))
        extended.is_confirmed = True
        queue.write_hold(op.item_id, extended, hold.due_ms)
    return ops.ExtendResult(OK, hold.ttl_ms)


@applies(ops.Acknowledge)
@applies(ops.Complete)
def _acknowledge(batch: WriteBatch, op: ops.Acknowledge) -> Ok | Refusal:
    with StoredQueue(batch, op.name) as queue:
        if (hold := queue.hold_of(op)) is None:
            return Refusal([ITEM_LOST])
        queue.delete(op.item_id, hold.due_ms)
    return Ok(OK)


@applies(ops.GiveBack)
@applies(ops.Fail)
def _give_back(batch: WriteBatch, op: ops.GiveBack) -> Ok | Refusal:
    with StoredQueue(batch, op.name) as queue:
        hold = queue.hold_of(op)
        if hold is None or (op.is_undelivered and hold.is_confirmed):
            return Refusal([ITEM_LOST])
        if isinstance(op, ops.Fail):
            hold.error = op.error
        if hold.is_last and not op.is_undelivered:
            queue.bury(op.item_id, hold, hold.error)
        else:
            ended = hold.given_back(batch.clock_ms + op.delay_ms, is_undelivered=op.is_undelivered)
            queue.write_hold(op.item_id, ended, hold.due_ms)
    return Ok(OK)


@applies(ops.Undeliver)
def _undeliver(batch: WriteBatch, op: ops.Undeliver) -> Ok | Refusal:
    with StoredQueue(batch, op.name) as queue:
        if (hold := queue.hold_of(op)) is None:
            return Refusal([ITEM_LOST])
        queue.write_hold(op.item_id, hold.given_back(batch.clock_ms, is_undelivered=True), hold.due_ms)
    return Ok(OK)


@applies(ops.Excuse)
def _excuse(batch: WriteBatch, op: ops.Excuse) -> Ok | Refusal:
    with StoredQueue(batch, op.name) as queue:
        if (hold := queue.hold_of(op)) is None:
            return Refusal([ITEM_LOST])
        queue.write_hold(op.item_id, hold.excused().given_back(batch.clock_ms + op.delay_ms), hold.due_ms)
    return Ok(OK)


@applies(ops.Lapse)
def _lapse(batch: WriteBatch, op: ops.Lapse) -> Ok | Refusal:
    with StoredQueue(batch, op.name) as queue:
        if (hold := queue.hold_of(op)) is None:
            return Refusal([ITEM_LOST])
        hold = hold.run_out(batch.get(keys.CLOSED_UNTIL))
        hold.error = HOLD_RAN_OUT
        if hold.is_last:
            queue.bury(op.item_id, hold, hold.error)
        else:
            queue.write_hold(op.item_id, hold.given_back(batch.clock_ms), hold.due_ms)
    return Ok(OK)


@applies(ops.ExcuseHolds)
def _excuse_holds(batch: WriteBatch, op: ops.ExcuseHolds) -> Ok:
    if batch.restoring.is_standby or batch.restoring.has_barrier:
        batch.writes[keys.CLOSED_UNTIL] = keys.number(batch.clock_ms)
    return Ok(OK)


@applies(ops.IndexHolds)
def _index_holds(batch: WriteBatch, op: ops.IndexHolds) -> Steps[Ok]:
    start = batch.get(keys.HOLD_INDEX_CURSOR) or keys.HEAD + DUES
    found = [key for key, _ in islice(batch.scan(start, hold_index.WHOLE), op.count + 1)]
    batch.writes[keys.HOLD_INDEX_CURSOR] = found.pop() if len(found) > op.count else hold_index.WHOLE
    for record_key in found:
        index_hold(batch, record_key[1:])
        if batch.spend():
            yield
    return Ok(OK)


@applies(ops.Cancel)
def _cancel(batch: WriteBatch, op: ops.Cancel) -> ops.CancelResult:
    with StoredQueue(batch, op.name) as queue:
        if (hold := queue.hold(op.item_id)) is not None:
            queue.delete(op.item_id, hold.due_ms)
    return ops.CancelResult(OK, hold is not None)


@applies(ops.CancelAny)
def _cancel_any(batch: WriteBatch, op: ops.CancelAny) -> ops.CancelResult:
    with StoredQueue(batch, op.name) as queue:
        if queue.is_fresh(op.item_id):
            queue.delete(op.item_id, None)
            queue.forget_fresh(op.item_id)
        elif (hold := queue.hold(op.item_id)) is not None and not (op.if_unstarted and hold.taken_count):
            queue.delete(op.item_id, hold.due_ms)
        else:
            return ops.CancelResult(OK, False)
    return ops.CancelResult(OK, True)


@applies(ops.ClearDead)
def _clear_dead(batch: WriteBatch, op: ops.ClearDead) -> Steps[ops.ClearDeadResult]:
    with StoredQueue(batch, op.name) as queue:
        found, count, byte_count = queue.dead_ids(op.first_id, op.last_id, PURGED_MAX + 1), 0, 0
        for item_id in found[:PURGED_MAX]:
            if byte_count >= mvcc.RANGE_BYTES_MAX:
                break
            count += 1
            queue.forget_death(item_id)
            if op.puts_back:
                queue.schedule(item_id, 0)
            else:
                byte_count += queue.item_bytes(item_id)
                queue.delete(item_id, None)
            if batch.spend():
                yield
    return ops.ClearDeadResult(OK, count, count < len(found), found[count - 1] if found else 0)


@applies(ops.Purge)
def _purge(batch: WriteBatch, op: ops.Purge) -> Steps[ops.PurgeResult]:
    with StoredQueue(batch, op.name) as queue:
        summary, count, byte_count = queue.summary, 0, 0
        held = queue.first_holds(PURGED_MAX) if summary.hold_count else []
        fresh = [(None, item_id) for item_id in queue.fresh_ids(summary.first_id, PURGED_MAX)]
        dead = queue.dead_ids(0, INT64_MAX, PURGED_MAX)
        doomed: list[tuple[int | None, int]] = [*held, *fresh, *((None, each) for each in dead)]
        for due_ms, item_id in doomed[:PURGED_MAX]:
            if byte_count >= mvcc.RANGE_BYTES_MAX:
                break
            count, byte_count = count + 1, byte_count + queue.item_bytes(item_id)
            queue.delete(item_id, due_ms)
            if count > len(held) + len(fresh):
                queue.forget_death(item_id)
            elif due_ms is None:
                queue.forget_fresh(item_id)
            if batch.spend():
                yield
    return ops.PurgeResult(OK, count, summary.has_items)


class BranchQueues:
    """Runs the queue ops of a transaction's branch. Call `close` afterwards, which writes each queue's
    summary once."""

    def __init__(self, batch: WriteBatch) -> None:
        self._batch = batch
        self._queues: dict[bytes, StoredQueue] = {}

    def run(self, op: ops.Append | ops.Complete) -> Ok:
        queue = self._queues[op.name] = self._queues.get(op.name) or StoredQueue(self._batch, op.name)
        if isinstance(op, ops.Append):
            return ops.EnqueueResult(OK, queue.append(op))
        # The worker's token needs no check here, because it was checked when the transaction was prepared.
        # Since then the transaction's lock has kept other workers from taking the item, even if the hold has
        # expired.
        if hold := queue.hold(op.item_id):
            queue.delete(op.item_id, hold.due_ms)
        return Ok(OK)

    def close(self) -> None:
        for queue in self._queues.values():
            queue.write_summary()
