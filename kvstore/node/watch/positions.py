"""Positions of a watch, within one shard and across all shards.

Within a shard, an `At` identifies the next change: its revision and its ordinal in that revision, packed into
one sortable integer. It is encoded as `r`, the last revision received completely, or as `[r, n]` if n changes
of the next revision were received too. So a resume within a revision repeats and loses nothing.

Clients get positions as opaque strings. A position is either a list that covers all hash tokens
(`lineage.py`), or it is *narrow* and names some shards by their ids. The children of a split shard keep its
revisions and ordinals, so an `At` of the parent is valid in both.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvstore.base.encoding import api
from kvstore.core.placement import ShardMap
from kvstore.errors import InvalidArgument
from kvstore.node.watch.lineage import UnknownShards, collapse, inherit
from kvstore.types import ShardId

At = int
Position = list[At] | dict[ShardId, At]
ORDINAL_BITS: Final = 24
"""Bits for the ordinal of a change within its revision. No op can make that many changes."""
_ORDINAL_MAX: Final = (1 << ORDINAL_BITS) - 1


class OtherShard(InvalidArgument):
    """A narrow position was used for different shards. Either the watched keys differ, or the data was
    restored into a cluster with a different number of shards."""

    def __init__(self, at: At) -> None:
        super().__init__(
            "the position is that of a narrower watch: it does not say where to go on in this shard",
            parameter="from",
        )
        self.at = at


def behind(revision: int) -> At:
    """Return the position just after all changes of `revision`."""
    return (revision + 1) << ORDINAL_BITS


def before(revision: int, ordinal: int = 0) -> At:
    return revision << ORDINAL_BITS | ordinal


def ordinal_of(at: At) -> int:
    return at & _ORDINAL_MAX


def revision_of(at: At) -> int:
    """Return the revision of the change at `at`, which is the first revision not received completely."""
    return at >> ORDINAL_BITS


def seal_all(ats: Sequence[At]) -> str:
    """Encode a position for all shards. `ats` is a list as `spread` returns it."""
    return api.seal("pos", [_packed(at) for at in ats])


def seal_some(ats: Mapping[ShardId, At]) -> str:
    """Encode a narrow position."""
    return api.seal("pos", [{shard: _packed(at) for shard, at in ats.items()}])


def unseal(text: str) -> Position:
    """Raises: InvalidArgument, if `text` is malformed."""
    match api.unseal("pos", text):
        case [dict(named)]:
            return {shard: _unpacked(packed) for shard, packed in named.items()}
        case entries:
            return [_unpacked(packed) for packed in entries]


def locate(position: Position, shard_map: ShardMap, wanted: Sequence[ShardId]) -> dict[ShardId, At]:
    """Return the point at which to resume in each of the `wanted` shards.

    Raises: UnknownShards; InvalidArgument, if the position does not cover all wanted shards."""
    if isinstance(position, list):
        return collapse(position, shard_map, wanted, "position")
    starts = inherit(position, shard_map, wanted)
    if len(starts) == len(wanted):
        return starts
    if any(shard not in range(shard_map.sealed + shard_map.count) for shard in position):
        raise UnknownShards("the position predates a restore: its shard does not exist")
    if len(position) > 1 or len(position) == len(wanted):
        raise OtherShard(max(position.values()))
    raise InvalidArgument(
        "the position is that of a narrower watch: it does not say where to go on in all shards",
        parameter="from",
    )


def _packed(at: At) -> int | list[int]:
    revision, ordinal = at >> ORDINAL_BITS, at & _ORDINAL_MAX
    return [revision - 1, ordinal] if ordinal else revision - 1


def _unpacked(packed: Any) -> At:
    match packed:
        case int(revision) if 0 <= revision <= api.INT64_MAX:
            return behind(revision)
        case [int(revision), int(ordinal)] if 0 <= revision <= api.INT64_MAX and 0 < ordinal <= _ORDINAL_MAX:
            return before(revision + 1, ordinal)
    raise InvalidArgument("the position is not one this service gave out", parameter="from")
