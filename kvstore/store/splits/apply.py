"""Applies the op that seals a shard.

Each replica makes the shard's children from its sealed tablet, at a time of its own. All must get the same
bytes, so after the entry of the seal only the applied position and the Raft configuration change.
"""

import msgspec

from kvstore.store.format import keys
from kvstore.store.format.records import SealRecord
from kvstore.store.kv.compaction import pins_in_force
from kvstore.store.ops import applies
from kvstore.store.redis import staging
from kvstore.store.results import OK
from kvstore.store.splits import ops
from kvstore.store.splits.ops import Seal, SealResult
from kvstore.store.write_batch import WriteBatch
from kvstore.types import ClockMs, Term


@applies(Seal)
def _apply_seal(batch: WriteBatch, op: Seal) -> SealResult:
    obstacle = _obstacle(batch, op)
    if obstacle == ops.NO_OBSTACLE:
        batch.seal = SealRecord(batch.configuration, Term(batch.term), ClockMs(batch.clock_ms))
        batch.writes[keys.SEAL] = msgspec.msgpack.encode(batch.seal)
        batch.intents.hand_over(batch)
        staging.drop(batch)
    return SealResult(OK, obstacle)


def _obstacle(batch: WriteBatch, op: Seal) -> int:
    members = batch.configuration
    if batch.restoring.is_closed:
        return ops.IS_CLOSED
    if members.is_joint or members.learners or sorted(members.voters) != sorted(op.voters):
        return ops.OTHER_MEMBERS
    if pins_in_force(batch):
        return ops.IS_PINNED
    # Check for prepared transactions last. This answer makes the code that drives the split pause new
    # transactions, which is worthwhile only if nothing else blocks the seal.
    if batch.intents.prepared_count:
        return ops.HAS_PREPARED
    return ops.NO_OBSTACLE
