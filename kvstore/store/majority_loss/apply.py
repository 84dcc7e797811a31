"""A shard that goes on from one copy, after the majority of its replicas was lost.

What the others had committed beyond the copy is gone, and with it maybe one side of a transaction. So the
shard is closed (`restore.SETTLING`) from its first entry on, until somebody who has looked at all shards has
decided its open transactions. Until then nothing ends by time either: what a shard knows of transactions is
the proof of what another one has lost.

The revision then goes on above all that the lost replicas can have given out: fences only grow, and positions
and cursors of before are refused.
"""

from __future__ import annotations

from typing import Any, Final

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.kv import changes
from kvstore.store.majority_loss.ops import BeginRecovery, EndRecovery, Settle
from kvstore.store.ops import Kind, by_code
from kvstore.store.restore.apply import EMPTYING, OPEN, SETTLING, state_of
from kvstore.store.results import CLOSED, OK, Result
from kvstore.store.txn.apply import APPLY as TRANSACTIONS
from kvstore.store.txn.apply import COMMITTED, NO, YES
from kvstore.store.txn.intents import Committed, Prepared, decode_record
from kvstore.store.write_batch import WriteBatch

ROWS_MAX: Final = 2_000
"""Of one answer about transactions."""


def _apply_begin(batch: WriteBatch, op: BeginRecovery) -> Result:
    """`[OK, state]`."""
    restoring = batch.restoring
    stand = restoring.stand
    if stand.state == SETTLING:
        # The older clock tells better what is missing.
        restoring.write(batch, op.recovery_id, SETTLING, stand.clock_ms)
    elif restoring.is_closed:
        # Some of what the restore was told is there may be lost: it must begin anew.
        restoring.write(batch, stand.restore_id, EMPTYING)
    else:
        restoring.write(batch, op.recovery_id, SETTLING, batch.clock_ms)
    return [OK, restoring.stand.state]


def _apply_settle(batch: WriteBatch, op: Settle) -> Result:
    """`[OK, [state of each transaction]]`."""
    if not batch.restoring.is_settled_by(op.recovery_id):
        return [CLOSED]
    states = []
    for packed in op.ops:
        shape, carry_out = TRANSACTIONS[packed[0]]
        states.append(carry_out(batch, shape(*packed[1:]))[1])
    return [OK, states]


def _apply_end(batch: WriteBatch, op: EndRecovery) -> Result:
    """`[OK, state]`."""
    if batch.restoring.is_settled_by(op.recovery_id):
        batch.restoring.write(batch, op.recovery_id, OPEN)
        batch.go_on_from(op.revision)
    return [OK, batch.restoring.stand.state]


APPLY: Final[dict[int, Kind]] = by_code(
    {
        BeginRecovery: _apply_begin,
        Settle: _apply_settle,
        EndRecovery: _apply_end,
    }
)


def transactions_of(engine: Engine, after: bytes, limit: int) -> list[Any]:
    """`[clock of the copy, None if the shard is not closed by a recovery, [[txid, state, participants,
    detail], ...], more]`. The detail is the vote of a prepared transaction, `[branch, revision]` of one that
    was carried out."""
    stand = state_of(engine)
    rows: list[Any] = []
    has_more = False
    for key, packed in engine.scan(keys.TXN + after + b"\0", keys.TXN_END):
        if len(rows) == min(limit, ROWS_MAX):
            has_more = True
            break
        match decode_record(packed):
            case Prepared() as record:
                rows.append([key[1:], YES, record.participants, record.vote])
            case Committed() as record:
                rows.append([key[1:], COMMITTED, record.participants, [record.result[3], record.result[1]]])
            case _:
                rows.append([key[1:], NO, [], None])
    return [stand.clock_ms if stand.state == SETTLING else None, rows, has_more]


def written_at(engine: Engine, newest: int, revision: int) -> list[bytes]:
    """Keys that were written at a revision, as far as the history is kept."""
    events, _ = changes.read(engine, newest, revision, {"limit": 1}, lambda key, at: None)
    return [event[2] for event in events if event[0] == revision]
