"""Applies the ops of backup and restore.

From `BeginRestore` to `EndRestore` the shard is closed: client commands apply as CLOSED and reads of keys are
refused. This state is replicated and survives restarts, so no client sees a partial restore. A late duplicate
of a `Restore` op finds the shard open and does nothing.

The revision continues above the backup's, and all earlier revisions count as compacted. So fences keep
increasing, and old watch positions and cursors are refused. The shard clock jumps one session lifetime beyond
the old cluster's. So the retry of a write that may be in the backup is too old to be executed again.
"""

from typing import Any, Final

import msgspec

from kvstore.errors import NotReady
from kvstore.store import deadlines, outage_spans
from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.kv import compaction, mvcc
from kvstore.store.kv.attachments import find_lease, set_lease_deadline
from kvstore.store.kv.ops import DELETE_RANGE, PUT, DeleteRangeResult
from kvstore.store.leases.ops import PLACEHOLDER_MS, PLACEHOLDER_TTL_MS
from kvstore.store.leftovers import has_visible_keys
from kvstore.store.ops import Packed, Runs, applies, apply_op, declared
from kvstore.store.queries import Query
from kvstore.store.queues.stored import adopt_hold
from kvstore.store.restore.ops import (
    BeginOverLeftovers,
    BeginRestore,
    BeginRestoreResult,
    ClearLeftovers,
    EndRestore,
    PinHistory,
    PinNamed,
    PinResult,
    Restore,
    RestoreHolds,
    RestoreResult,
    RestoreVersions,
    StartPlaceholders,
    StateResult,
)
from kvstore.store.results import CLOSED, OK, READ_ONLY, Ok, Refusal, Result, require_ok
from kvstore.store.slices import Steps
from kvstore.store.standby.state import FOLLOWING, Standby, standby_of
from kvstore.store.switchover.state import Barrier, barrier_of
from kvstore.store.write_batch import WriteBatch

OPEN: Final = 0
"""No restore has run, or the last one was aborted."""
FILLING: Final = 1
COMPLETE: Final = 2
"""The restore is complete and the shard is open."""
EMPTYING: Final = 3
"""The restore was aborted. The shard stays closed until all its keys are deleted."""
SETTLING: Final = 4
"""The shard continues from one surviving replica, and is closed until its open transactions are decided
(`majority_loss/`)."""
CLAIMED: Final = 5
"""The shard is closed, and still has all its leftovers (`store/leftovers.py`). An abort keeps them."""
CLEARING: Final = 6
"""Some leftovers are deleted. FILLING follows when all are."""
AWAITED: Final = "this new cluster waits for `kvctl backup restore`"
KEPT_CLOSED: Final = b"kept closed"
"""The id of a restore that adds nothing. It keeps a shard closed between an aborted restore and the next."""


class RestoreState(msgspec.Struct, frozen=True, array_like=True):
    restore_id: bytes = b""
    state: int = OPEN
    clock_ms: int = 0
    """In state SETTLING, the shard's clock as the surviving replica had it."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(RestoreState).decode


def state_of(engine: Engine) -> RestoreState:
    record = engine.get(keys.RESTORE)
    return RestoreState() if record is None else _decode(record)


def all_run(when: Runs, ops: list[Packed]) -> bool:
    return all(when in declared(op[0]).shape.SPEC.runs for op in ops)


class Restoring:
    """Caches the tablet's `RestoreState`, `Standby` and `Barrier`, which say what the shard refuses."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.reset()

    def reset(self) -> None:
        self._set(state_of(self._engine), standby_of(self._engine.get(keys.STANDBY)))
        self._set_barrier(barrier_of(self._engine.get(keys.BARRIER)))

    def _set_barrier(self, barrier: Barrier) -> None:
        self.barrier = barrier
        self.has_barrier = bool(barrier.target_id)
        """Whether a switchover has closed the shard. `refuses` does not check this, because the retry of an
        earlier write must still get its stored result."""

    def _set(self, current: RestoreState, standby: Standby) -> None:
        self.current, self.standby = current, standby
        self.is_closed = current.state not in (OPEN, COMPLETE)
        self.is_standby = standby.phase == FOLLOWING
        self.refuses_some = self.is_closed or self.is_standby

    def write(self, batch: WriteBatch, restore_id: bytes, state: int, clock_ms: int = 0) -> None:
        self._set(RestoreState(restore_id, state, clock_ms), self.standby)
        batch.writes[keys.RESTORE] = _encode(self.current)

    def write_standby(self, batch: WriteBatch, standby: Standby) -> None:
        self._set(self.current, standby)
        batch.writes[keys.STANDBY] = standby.packed()

    def write_barrier(self, batch: WriteBatch, barrier: Barrier) -> None:
        self._set_barrier(barrier)
        batch.writes[keys.BARRIER] = _encode(barrier)

    def is_filled_by(self, restore_id: bytes) -> bool:
        return self.current.state == FILLING and self.current.restore_id == restore_id

    def is_settled_by(self, recovery_id: bytes) -> bool:
        return self.current.state == SETTLING and self.current.restore_id == recovery_id

    def refuses(self, ops: list[Packed]) -> bool:
        if self.is_standby and not all_run(Runs.ON_STANDBY, ops):
            return True
        needed = Runs.IN_RECOVERY if self.current.state == SETTLING else Runs.IN_RESTORE
        return self.is_closed and not all_run(needed, ops)

    def refusal(self) -> Result:
        """The result of each op in a command that the shard refuses."""
        if not self.is_closed:
            return [READ_ONLY]
        return [CLOSED, True] if self.current.state == SETTLING else [CLOSED]

    def check_query(self, query: Query[Any]) -> None:
        """Raises NotReady if the query reads keys while the shard's data is incomplete: the shard is closed
        for a restore or a recovery, or it is a standby that has applied only a part of its source's state."""
        if query.READS_KEYS:
            if self.is_closed:
                require_ok(self.refusal())
            if self.standby.is_torn:
                raise NotReady(
                    "this standby is taking a large cut: if that lasts, see that `kvctl mirror` runs",
                    retry_after=1,
                )


@applies(PinHistory)
def _apply_pin(batch: WriteBatch, op: PinHistory) -> PinResult:
    revision = batch.revision if op.revision is None else op.revision
    if batch.compacted <= revision <= batch.revision:
        compaction.pin(batch, revision, op.length_ms)
    return PinResult(OK, batch.compacted, batch.revision)


@applies(PinNamed)
def _apply_pin_named(batch: WriteBatch, op: PinNamed) -> PinResult:
    revision = batch.revision if op.revision is None else op.revision
    if not op.length_ms or batch.compacted <= revision <= batch.revision:
        compaction.pin_named(batch, op.backup_id, revision, op.length_ms)
    return PinResult(OK, batch.compacted, batch.revision)


@applies(BeginOverLeftovers)
@applies(BeginRestore)
def _apply_begin(batch: WriteBatch, op: BeginRestore) -> BeginRestoreResult:
    restoring = batch.restoring
    current = restoring.current
    is_known = current.restore_id == op.restore_id and current.state != OPEN
    has_keys = batch.key_count and (not isinstance(op, BeginOverLeftovers) or has_visible_keys(batch.scan))
    if not is_known and not restoring.is_closed and not has_keys:
        restoring.write(batch, op.restore_id, CLAIMED if batch.key_count else FILLING)
        batch.skip_to(op.revision)
        if op.clock_ms:
            batch.clock_ms = max(batch.clock_ms, op.clock_ms + batch.limits.session_lifetime_ms)
            outage_spans.forget(batch)
    current = restoring.current
    return BeginRestoreResult(OK, current.state, current.restore_id, batch.key_count)


@applies(ClearLeftovers)
def _apply_clear(batch: WriteBatch, op: ClearLeftovers) -> Steps[StateResult | Refusal]:
    restoring = batch.restoring
    if restoring.current.restore_id != op.restore_id:
        return Refusal([CLOSED])
    if restoring.current.state in (CLAIMED, CLEARING):
        deleted = yield from apply_op(batch, [DELETE_RANGE, b"", None])
        restoring.write(batch, op.restore_id, CLEARING if DeleteRangeResult(*deleted).has_more else FILLING)
    return StateResult(OK, restoring.current.state)


@applies(RestoreVersions)
@applies(Restore)
def _apply_restore(batch: WriteBatch, op: Restore) -> Steps[RestoreResult | Refusal]:
    if not batch.restoring.is_filled_by(op.restore_id):
        return Refusal([CLOSED])
    results: list[Result | None] = []
    for packed in op.ops:
        if packed[0] == PUT and batch.head(b"h" + packed[1]) is not None:
            results.append(None)
            if batch.spend():
                yield
        else:
            results.append((yield from apply_op(batch, packed)))
    if isinstance(op, RestoreVersions):
        for put, origin, written in zip(op.ops, op.origins, results, strict=True):
            if origin and written and written[0] == OK:
                mvcc.set_origin(batch, put[1], *origin)
            if batch.spend(1):
                yield
    return RestoreResult(OK, results)


@applies(StartPlaceholders)
def _apply_placeholders(batch: WriteBatch, op: StartPlaceholders) -> Steps[Ok]:
    due_ms = batch.clock_ms + PLACEHOLDER_MS
    for lease_id in op.lease_ids if batch.restoring.refuses_some else ():
        lease = find_lease(batch, lease_id)
        if lease is not None and lease.ttl_ms == PLACEHOLDER_TTL_MS:
            batch.remove_deadline(lease.deadline_ms, deadlines.LEASE, lease_id)
            set_lease_deadline(batch, lease_id, lease, due_ms)
        if batch.spend():
            yield
    return Ok(OK)


@applies(RestoreHolds)
def _apply_holds(batch: WriteBatch, op: RestoreHolds) -> Steps[Ok | Refusal]:
    if not batch.restoring.is_filled_by(op.restore_id):
        return Refusal([CLOSED])
    for key, value, clock_ms in op.rows:
        adopt_hold(batch, key, value, clock_ms)
        if batch.spend():
            yield
    return Ok(OK)


@applies(EndRestore)
def _apply_end(batch: WriteBatch, op: EndRestore) -> Steps[StateResult]:
    restoring = batch.restoring
    if op.is_complete:
        if restoring.is_filled_by(op.restore_id):
            restoring.write(batch, op.restore_id, COMPLETE)
    elif restoring.current == RestoreState(op.restore_id, CLAIMED):
        restoring.write(batch, op.restore_id, OPEN)
    elif restoring.is_closed and restoring.current.restore_id == op.restore_id:
        deleted = yield from apply_op(batch, [DELETE_RANGE, b"", None])
        restoring.write(batch, op.restore_id, EMPTYING if DeleteRangeResult(*deleted).has_more else OPEN)
    return StateResult(OK, restoring.current.state)
