"""The op by which a follower of the change stream keeps history."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from kvstore.store.kv import compaction
from kvstore.store.ops import BaseOp, Count, Runs, Spec, applies
from kvstore.store.results import OK, Ok, Result
from kvstore.store.write_batch import WriteBatch

PIN_FOLLOWER: Final = 80


class PinFollower(BaseOp[Ok], frozen=True, tag=PIN_FOLLOWER):
    """Keeps the changes after a revision for `length_ms`, in place of the follower's earlier pin."""

    SPEC = Spec(level=3, runs=Runs.ALWAYS | Runs.ON_STANDBY)
    name: Annotated[bytes, Meta(max_length=64)]
    """Empty to release the pins of all followers."""
    revision: Count
    length_ms: Annotated[int, Meta(ge=0, le=3_600_000)]
    """0 releases the pin."""


@applies(PinFollower)
def _apply_pin(batch: WriteBatch, op: PinFollower) -> Result:
    compaction.pin_follower(batch, op.name, op.revision, op.length_ms)
    return [OK]
