"""The requests and answers of a switchover, and the rule for its last cut."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from kvstore.core.backup.changes import Position, ShardPosition
from kvstore.core.placement.hashing import SHARDS_MAX

_ClusterId = Annotated[str, Meta(pattern=r"\A[0-9a-f]{1,64}\Z")]
_Count = Annotated[int, Meta(ge=0, le=1 << 62)]
Ends = Annotated[list[tuple[_Count, _Count, _Count]], Meta(max_length=SHARDS_MAX)]
"""Each shard of the source, with a revision and a log index after which its data no longer changes."""


class _Step(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    source_id: _ClusterId
    target_id: _ClusterId
    """Each side checks its own id, because an address may lead to the other site by now."""
    number: Annotated[int, Meta(ge=1, le=1 << 53)]


class SourceStep(_Step, frozen=True):
    step: Literal["close", "reopen"]
    """Send `reopen` only after the standby has cancelled this number."""
    target: Annotated[str, Meta(pattern=r"\A[ -~]{1,255}\Z")]
    """The standby's name, for messages."""


class TargetStep(_Step, frozen=True):
    step: Literal["commit", "cancel"]
    ends: Ends = []
    """For `commit`, from the answer to `close`. It has no effect until the standby has reached them."""


class SourceState(msgspec.Struct, frozen=True):
    id: str
    name: str
    number: int
    """That of the present switchover, or else one for a new switchover."""
    target_id: str
    target: str
    """Both are empty unless a switchover has begun to close the cluster."""
    ends: Ends = []
    """Only in the answer to `close`, once the writes that had begun have ended."""
    locks_ms: int = 0
    """Only on request: the time until the last holder of a lock, semaphore or election has lost it."""


class TargetState(msgspec.Struct, frozen=True):
    id: str
    name: str
    source_id: str
    cut_ms: int
    cancelled: int
    """No switchover up to this number can promote the standby."""
    committed: bool
    promoted: bool
    """Without `committed`, it was promoted by `kvctl cluster promote`."""


def is_last_cut(position: Position, ends: Ends) -> bool:
    """Whether the cut has all of the source's data. It compares no clocks.

    The index shows that the cut's leases and users were read late enough: they change no revision. The child
    of a split has other indexes, but it exists only since its parent's end was read."""
    last = Position("", tuple(ShardPosition(shard, revision, 0, (), at) for shard, revision, at in ends))
    if position.is_diverged or not position.has_reached(last):
        return False
    indexes = {shard: index for shard, _, index in ends}
    return all((each.lease_mark or 0) >= indexes.get(each.shard, 0) for each in position.shards)
