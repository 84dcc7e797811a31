"""Applies the ops by which a shard continues from one copy after losing the majority of its replicas.

The "copy" is the data of the surviving replica that the shard continues from.

Entries that were committed beyond the copy are gone, possibly including one side of a transaction. So the
shard stays closed (`SETTLING`) until the recovery has examined all shards and decided the open transactions.
Nothing expires meanwhile, because one shard's transaction records are the evidence of what another has lost.

The revision then jumps above any that the lost replicas can have issued. So fences keep increasing, and old
watch positions and cursors are refused.
"""

from msgspec.structs import replace

from kvstore.store.format import keys
from kvstore.store.leases.apply import REVOKED, end, find_generation
from kvstore.store.majority_loss.ops import (
    BeginRecovery,
    EndRecovery,
    RevokedCount,
    RevokeRevived,
    Settle,
    SettleResult,
    SkipGenerations,
)
from kvstore.store.ops import applies, apply_op
from kvstore.store.restore.apply import EMPTYING, OPEN, SETTLING
from kvstore.store.restore.ops import StateResult
from kvstore.store.results import CLOSED, OK, Ok, Refusal
from kvstore.store.slices import Steps
from kvstore.store.standby.state import NEEDS_CLAIM
from kvstore.store.txn.ops import TxnStatus
from kvstore.store.write_batch import WriteBatch


@applies(BeginRecovery)
def _apply_begin(batch: WriteBatch, op: BeginRecovery) -> StateResult:
    restoring = batch.restoring
    current = restoring.current
    if restoring.is_standby:
        restoring.write_standby(batch, replace(restoring.standby, need=NEEDS_CLAIM))
    if current.state == SETTLING:
        # A recovery is already running. Keep its stored clock, which shows how recent the surviving data is.
        restoring.write(batch, op.recovery_id, SETTLING, current.clock_ms)
    elif restoring.is_closed:
        # The shard is being restored from a backup, and may have lost writes that the restore counts as done.
        # So abort the restore.
        restoring.write(batch, current.restore_id, EMPTYING)
    else:
        restoring.write(batch, op.recovery_id, SETTLING, batch.clock_ms)
    return StateResult(OK, restoring.current.state)


@applies(Settle)
def _apply_settle(batch: WriteBatch, op: Settle) -> Steps[SettleResult | Refusal]:
    if not batch.restoring.is_settled_by(op.recovery_id):
        return Refusal([CLOSED])
    states = []
    for each in op.ops:
        status = yield from apply_op(batch, each)
        states.append(TxnStatus(*status).state)
    return SettleResult(OK, states)


@applies(SkipGenerations)
def _apply_skip(batch: WriteBatch, op: SkipGenerations) -> Ok:
    batch.writes[keys.LEASE_GENERATION] = max(batch.get(keys.LEASE_GENERATION) or b"", keys.number(op.last))
    return Ok(OK)


@applies(RevokeRevived)
def _apply_revoke_revived(batch: WriteBatch, op: RevokeRevived) -> RevokedCount:
    count = 0
    for lease_id, generation in op.generations if batch.restoring.is_settled_by(op.recovery_id) else ():
        if lease := find_generation(batch, lease_id, generation):
            end(batch, lease_id, lease, REVOKED)
            count += 1
    return RevokedCount(OK, count)


@applies(EndRecovery)
def _apply_end(batch: WriteBatch, op: EndRecovery) -> StateResult:
    if batch.restoring.is_settled_by(op.recovery_id):
        batch.restoring.write(batch, op.recovery_id, OPEN)
        batch.skip_to(op.revision)
    return StateResult(OK, batch.restoring.current.state)
