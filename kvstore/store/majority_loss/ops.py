"""Ops of a shard that has lost the majority of its replicas and goes on from one copy. What they do is in
`recovery`."""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import Meta

from kvstore.store.ops import BaseOp, Count, Runs, Spec, checked_among
from kvstore.store.restore.ops import StateResult
from kvstore.store.results import Ok
from kvstore.store.txn.ops import ASK, DECIDE, Ask, Decide

BEGIN_RECOVERY: Final = 40
SETTLE: Final = 41
END_RECOVERY: Final = 42

_SETTLING: Final[dict[int, type[BaseOp]]] = {DECIDE: Decide, ASK: Ask}

RecoveryId = Annotated[bytes, Meta(min_length=1, max_length=256)]


class BeginRecovery(BaseOp, frozen=True, tag=BEGIN_RECOVERY):
    """Close the shard, also to whoever carries or ends transactions."""

    SPEC = Spec(level=1, result=StateResult, runs=Runs.ALWAYS)
    recovery_id: RecoveryId


class SettleResult(Ok):
    states: list[int]
    """The `TxnStatus.state` of each transaction."""


class Settle(BaseOp, frozen=True, tag=SETTLE):
    """Decide transactions in a shard that this recovery has closed."""

    SPEC = Spec(level=1, result=SettleResult, runs=Runs.ALWAYS)
    recovery_id: RecoveryId
    ops: list[Any]
    """Each a `Decide`, or an `Ask` that refuses what is not there."""

    def problem(self) -> str | None:
        if any(checked_among(op, _SETTLING) is None for op in self.ops):
            return "transactions are settled by decisions and questions"
        return None


class EndRecovery(BaseOp, frozen=True, tag=END_RECOVERY):
    """Open the shard."""

    SPEC = Spec(level=1, result=StateResult, runs=Runs.ALWAYS)
    recovery_id: RecoveryId
    revision: Count
    """The shard goes on from there, if it is lower."""
