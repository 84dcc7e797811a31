"""A shard that goes on from one copy, after the majority of its replicas was lost.

What the others had committed beyond the copy is gone, and with it maybe one side of a transaction. So the
shard is closed (`restore.SETTLING`) from its first entry on, until somebody who has looked at all shards has
decided its open transactions. Until then nothing ends by time either: what a shard knows of transactions is
the proof of what another one has lost.

The revision then goes on above all that the lost replicas can have given out: fences only grow, and positions
and cursors of before are refused.
"""

from __future__ import annotations

from kvstore.store.majority_loss.ops import BeginRecovery, EndRecovery, Settle, SettleResult
from kvstore.store.ops import applies, apply_op
from kvstore.store.restore.apply import EMPTYING, OPEN, SETTLING
from kvstore.store.restore.ops import StateResult
from kvstore.store.results import CLOSED, OK, Result
from kvstore.store.txn.ops import TxnStatus
from kvstore.store.write_batch import WriteBatch


@applies(BeginRecovery)
def _apply_begin(batch: WriteBatch, op: BeginRecovery) -> Result:
    """`[OK, state]`."""
    restoring = batch.restoring
    current = restoring.current
    if current.state == SETTLING:
        # The older clock tells better what is missing.
        restoring.write(batch, op.recovery_id, SETTLING, current.clock_ms)
    elif restoring.is_closed:
        # Some of what the restore was told is there may be lost: it must begin anew.
        restoring.write(batch, current.restore_id, EMPTYING)
    else:
        restoring.write(batch, op.recovery_id, SETTLING, batch.clock_ms)
    return StateResult(OK, restoring.current.state).as_list()


@applies(Settle)
def _apply_settle(batch: WriteBatch, op: Settle) -> Result:
    """`[OK, [state of each transaction]]`."""
    if not batch.restoring.is_settled_by(op.recovery_id):
        return [CLOSED]
    return SettleResult(OK, [TxnStatus(*apply_op(batch, each)).state for each in op.ops]).as_list()


@applies(EndRecovery)
def _apply_end(batch: WriteBatch, op: EndRecovery) -> Result:
    """`[OK, state]`."""
    if batch.restoring.is_settled_by(op.recovery_id):
        batch.restoring.write(batch, op.recovery_id, OPEN)
        batch.skip_to(op.revision)
    return StateResult(OK, batch.restoring.current.state).as_list()
