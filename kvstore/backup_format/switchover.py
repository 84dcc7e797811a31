"""The requests and answers of a switchover, and the test for whether the standby has all of the source's
data."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from kvstore.backup_format.changes import Position, ShardPosition
from kvstore.placement.hashing import SHARDS_MAX

type _ClusterId = Annotated[str, Meta(pattern=r"\A[0-9a-f]{1,64}\Z")]
type _Count = Annotated[int, Meta(ge=0, le=1 << 62)]
type Ends = Annotated[list[tuple[_Count, _Count, _Count]], Meta(max_length=SHARDS_MAX)]
"""The final position of each shard of the closed source, as (shard, revision, log index). The shard's data
does not change after that position."""


class _Step(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    source_id: _ClusterId
    target_id: _ClusterId
    """The ids of the source and of the standby. The cluster that receives the step checks its own id, because
    the address that was used may lead to the other cluster by now."""
    number: Annotated[int, Meta(ge=1, le=1 << 53)]


class SourceStep(_Step, frozen=True):
    step: Literal["close", "reopen", "retire"]
    """Send `reopen` only after the standby has cancelled the switchover with this `number`, and `retire`
    only after it has committed it."""
    target: Annotated[str, Meta(pattern=r"\A[ -~]{1,255}\Z")]
    """The standby's name, for messages."""


class TargetStep(_Step, frozen=True):
    step: Literal["commit", "cancel"]
    ends: Ends = []
    """For `commit`: the `ends` that the source returned for `close`. A commit has no effect until the standby
    has copied all changes up to them."""


class SourceState(msgspec.Struct, frozen=True):
    id: str
    name: str
    number: int
    """The number of the switchover under way, or else the number that a new switchover must use."""
    target_id: str
    target: str
    """The standby's name. It and `target_id` are empty unless a switchover has begun to close this
    cluster."""
    ends: Ends = []
    """The final position of each shard. Only the answer to `close` has it, once all writes under way have
    ended."""
    locks_ms: int = 0
    """The time until all held locks, semaphores and elections have expired. It is set only with `locks=1`."""
    ports: list[str] = []
    """Those of `etcd` and `resp` that some node has. The answer to `close` leaves it empty."""
    untold: list[str] = []
    """In the answer to `retire`: the nodes that have not confirmed yet that they refuse reads."""


class TargetState(msgspec.Struct, frozen=True):
    id: str
    name: str
    source_id: str
    cut_ms: int
    cancelled: int
    """The highest cancelled number. No switchover with this or a lower number can promote the standby."""
    committed: bool
    promoted: bool
    """Whether the standby is promoted. If `committed` is false, `kvctl cluster promote` did that."""
    ports: list[str] = []
    """Those of `etcd` and `resp` that some node has."""


def is_last_cut(position: Position, ends: Ends) -> bool:
    """Whether the cut at `position` has all data of the closed source, whose shards stopped at `ends`.

    Changes of leases and users raise no revision of these shards, so log indexes are compared too, to show
    that the cut was taken after those changes. A shard that is not in `ends` needs no such check: it came
    from a split after its parent's end was read."""
    last = Position("", tuple(ShardPosition(shard, revision, 0, (), at) for shard, revision, at in ends))
    if position.is_diverged or not position.has_reached(last):
        return False
    indexes = {shard: index for shard, _, index in ends}
    return all((each.lease_mark or 0) >= indexes.get(each.shard, 0) for each in position.shards)
