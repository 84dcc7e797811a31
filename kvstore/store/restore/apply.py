"""A tablet that is filled from a backup.

From `BeginRestore` to `EndRestore` the shard is closed: commands of clients apply as CLOSED, and reads of
keys are refused. That is part of the replicated state, so it holds on every replica, whatever restarts, and
nobody ever sees a part of the backup. Late copies of a restore's ops find the shard open, and do nothing.

The revision goes on above the backup's. Everything before that is compacted, so that positions and cursors of
the store that was backed up are refused, and fences grow. The shard clock goes on a session's lifetime
beyond the old store's. So the retry of a write that began there, and may be in the backup, is too old to be
carried out (`sessions`).
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.store.engine.interface import Engine
from kvstore.store.format import keys
from kvstore.store.kv import mvcc
from kvstore.store.kv.ops import DELETE, DELETE_RANGE, INCR, PUT, DeleteRange
from kvstore.store.leases import apply as leases
from kvstore.store.leases.ops import GRANT, REVOKE
from kvstore.store.locks.ops import ENTER
from kvstore.store.ops import Kind, Packed, by_code
from kvstore.store.restore.ops import BeginRestore, EndRestore, Restore
from kvstore.store.results import CLOSED, OK, Result, error_of
from kvstore.store.txn.ops import ASK, DECIDE, FINISH, PREPARE, TXN
from kvstore.store.write_batch import WriteBatch

OPEN: Final = 0
"""No restore, or one that was given up."""
FILLING: Final = 1
WHOLE: Final = 2
"""Restored, and open."""
EMPTYING: Final = 3
"""Given up: closed until no key is left."""
SETTLING: Final = 4
"""No restore: the shard was recovered from one copy, and is closed until transactions are settled
(`recovery`)."""

_OF_CLIENTS: Final = frozenset((PUT, DELETE, INCR, DELETE_RANGE, TXN, PREPARE, GRANT, REVOKE, ENTER))
"""What must not happen meanwhile. Others only keep or end what is there."""
_OF_TRANSACTIONS: Final = frozenset((DECIDE, ASK, FINISH))
"""Nor these while transactions are settled."""
_READS_OF_KEYS: Final = frozenset(
    ("get", "gets", "wait", "scan", "count", "revision", "changes", "claim", "holder")
)


class RestoreState(msgspec.Struct, frozen=True, array_like=True):
    """The record `mr`."""

    restore_id: bytes = b""
    state: int = OPEN
    clock_ms: int = 0
    """Of a shard that is settling: how far the copy came."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(RestoreState).decode


def state_of(engine: Engine) -> RestoreState:
    record = engine.get(keys.RESTORE)
    return RestoreState() if record is None else _decode(record)


class Restoring:
    """Mirror of the tablet's record."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.reset()

    def reset(self) -> None:
        self._set(state_of(self._engine))

    def _set(self, stand: RestoreState) -> None:
        self.stand = stand
        self.is_closed = stand.state in (FILLING, EMPTYING, SETTLING)

    def write(self, batch: WriteBatch, restore_id: bytes, state: int, clock_ms: int = 0) -> None:
        self._set(RestoreState(restore_id, state, clock_ms))
        batch.writes[keys.RESTORE] = _encode(self.stand)

    def is_filled_by(self, restore_id: bytes) -> bool:
        return self.stand.state == FILLING and self.stand.restore_id == restore_id

    def is_settled_by(self, recovery_id: bytes) -> bool:
        return self.stand.state == SETTLING and self.stand.restore_id == recovery_id

    def refuses(self, ops: list[Packed]) -> bool:
        is_settling = self.stand.state == SETTLING
        return self.is_closed and any(
            op[0] in _OF_CLIENTS or (is_settling and op[0] in _OF_TRANSACTIONS) for op in ops
        )

    def refusal(self) -> Result:
        """What a command of a client is answered: nothing of it happened."""
        return [CLOSED, True] if self.stand.state == SETTLING else [CLOSED]

    def check_query(self, name: str) -> None:
        """Raises: NotReady."""
        if self.is_closed and name in _READS_OF_KEYS:
            refusal = error_of(self.refusal())
            assert refusal is not None, "closed is no refusal"
            raise refusal


def _apply_begin(batch: WriteBatch, op: BeginRestore) -> Result:
    """`[OK, state, id of the restore that it is in, keys]`."""
    restoring = batch.restoring
    stand = restoring.stand
    is_known = stand.restore_id == op.restore_id and stand.state != OPEN
    if not is_known and not restoring.is_closed and batch.key_count == 0:
        restoring.write(batch, op.restore_id, FILLING)
        batch.go_on_from(op.revision)
        if op.clock_ms:
            batch.clock_ms = max(batch.clock_ms, op.clock_ms + batch.limits.session_lifetime_ms)
    stand = restoring.stand
    return [OK, stand.state, stand.restore_id, batch.key_count]


def _apply_restore(batch: WriteBatch, op: Restore) -> Result:
    """`[OK, [result of each op, None for a put of a key that exists]]`."""
    if not batch.restoring.is_filled_by(op.restore_id):
        return [CLOSED]
    results: list[Result | None] = []
    for packed in op.ops:
        if packed[0] == PUT and batch.head(b"h" + packed[1]) is not None:
            results.append(None)
            continue
        shape, carry_out = _APPLY[packed[0]]
        results.append(carry_out(batch, shape(*packed[1:])))
    return [OK, results]


_APPLY: Final[dict[int, Kind]] = {**mvcc.APPLY, **leases.APPLY}


def _apply_end(batch: WriteBatch, op: EndRestore) -> Result:
    """`[OK, state]`. A restore that is given up is repeated until the shard is empty, and so open."""
    restoring = batch.restoring
    if op.is_whole:
        if restoring.is_filled_by(op.restore_id):
            restoring.write(batch, op.restore_id, WHOLE)
    elif restoring.is_closed and restoring.stand.restore_id == op.restore_id:
        has_more = mvcc.APPLY[DELETE_RANGE].apply(batch, DeleteRange(b"", None))[3]
        restoring.write(batch, op.restore_id, EMPTYING if has_more else OPEN)
    return [OK, restoring.stand.state]


APPLY: Final[dict[int, Kind]] = by_code(
    {
        BeginRestore: _apply_begin,
        Restore: _apply_restore,
        EndRestore: _apply_end,
    }
)
