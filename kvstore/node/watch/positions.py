"""Positions of a watch, within one shard and across all shards.

Within a shard, an `At` identifies the next change: its revision and its ordinal in that revision, packed into
one sortable integer. It is encoded as `r`, the last revision received completely, or as `[r, n]` if n changes
of the next revision were received too. So a resume within a revision repeats and loses nothing.

A scan may show a few revisions *ahead* of its own (`node/txn/cuts.py`), which a watch from its position must
skip. Until the watch has passed them, they follow as `[r, n, offset from r, ...]`.

Clients get positions as opaque strings. A position is either a list that covers all hash tokens
(`lineage.py`), or it is *narrow* and names some shards by their ids. The children of a split shard keep its
revisions and ordinals, so an `At` of the parent is valid in both.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise, repeat
from typing import Any, Final, NamedTuple

from kvstore.base.encoding import api
from kvstore.errors import InvalidArgument
from kvstore.node.watch.lineage import UnknownShards, collapse, inherit
from kvstore.placement import ShardMap
from kvstore.store.journal import COMMITS_MAX
from kvstore.types import ShardId

type At = int
type Ahead = tuple[int, ...]
ORDINAL_BITS: Final = 24
"""Bits for the ordinal of a change within its revision. No op can make that many changes."""
_ORDINAL_MAX: Final = (1 << ORDINAL_BITS) - 1


class Start(NamedTuple):
    at: At
    ahead: Ahead = ()


type Position = list[Start] | dict[ShardId, Start]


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


def seal_all(ats: Sequence[At], ahead: Iterable[Ahead] = ()) -> str:
    """Encode a position for all shards. Both arguments are lists as `spread` returns them."""
    return api.seal("pos", list(map(_packed, ats, ahead or repeat(()), strict=False)))


def seal_some(ats: Mapping[ShardId, At], ahead: Mapping[ShardId, Ahead] | None = None) -> str:
    """Encode a narrow position."""
    ahead = ahead or {}
    return api.seal("pos", [{shard: _packed(at, ahead.get(shard, ())) for shard, at in ats.items()}])


def unseal(text: str) -> Position:
    """Raises: InvalidArgument, if `text` is malformed."""
    match api.unseal("pos", text):
        case [dict(named)]:
            return {shard: _unpacked(packed) for shard, packed in named.items()}
        case entries:
            return [_unpacked(packed) for packed in entries]


def locate(position: Position, shard_map: ShardMap, wanted: Sequence[ShardId]) -> dict[ShardId, Start]:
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
        raise OtherShard(max(position.values()).at)
    raise InvalidArgument(
        "the position is that of a narrower watch: it does not say where to go on in all shards",
        parameter="from",
    )


def offsets(revision: int, ahead: Ahead) -> list[int]:
    """Encode those revisions of `ahead` that are above `revision` as small numbers."""
    return [each - revision for each in ahead if each > revision]


def revisions_at(revision: int, found: Sequence[Any]) -> Ahead | None:
    """Decode the result of `offsets`. Returns None for anything else."""
    if len(found) > COMMITS_MAX or any(type(each) is not int for each in found):
        return None
    ahead = tuple(revision + each for each in found)
    return ahead if all(low < high <= api.INT64_MAX for low, high in pairwise((revision, *ahead))) else None


def _packed(at: At, ahead: Ahead) -> int | list[int]:
    revision, ordinal = (at >> ORDINAL_BITS) - 1, at & _ORDINAL_MAX
    if ahead and ahead[-1] > revision:
        return [revision, ordinal, *offsets(revision, ahead)]
    return [revision, ordinal] if ordinal else revision


def _unpacked(packed: Any) -> Start:
    match packed:
        case int(revision) if 0 <= revision <= api.INT64_MAX:
            return Start(behind(revision))
        case [int(revision), int(ordinal), *rest] if 0 <= revision <= api.INT64_MAX and (ordinal or rest):
            if 0 <= ordinal <= _ORDINAL_MAX and (ahead := revisions_at(revision, rest)) is not None:
                return Start(before(revision + 1, ordinal), ahead)
    raise InvalidArgument("the position is not one this service gave out", parameter="from")
