"""The op by which a follower of the change stream keeps history. `kv/compaction.py` applies it."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from kvstore.store.ops import BaseOp, Count, Runs, Spec
from kvstore.store.results import Ok

PIN_FOLLOWER: Final = 80


class PinFollower(BaseOp, frozen=True, tag=PIN_FOLLOWER):
    """Keeps the changes after a revision for `length_ms`, in place of the follower's earlier pin."""

    SPEC = Spec(level=3, result=Ok, runs=Runs.ALWAYS)
    name: Annotated[bytes, Meta(max_length=64)]
    """Empty to release the pins of all followers."""
    revision: Count
    length_ms: Annotated[int, Meta(ge=0, le=3_600_000)]
    """0 releases the pin."""
