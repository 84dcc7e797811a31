"""Positions of a watch, within one shard and across all shards.

Within a shard, an `At` identifies the next change: its revision and its ordinal in that revision, packed into
one sortable integer. Clients get positions as opaque strings, which cover either one shard or all shards in
hash token order. Each shard is encoded as `r`, the last revision received completely, or as `[r, n]` if n
changes of the next revision were received too. So a resume within a revision repeats and loses nothing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvstore.errors import Compacted, InvalidArgument
from kvstore.types import ShardId
from kvstore.wire import api

At = int
ORDINAL_BITS: Final = 24
"""Bits for the ordinal of a change within its revision. No op can make that many changes."""
_ORDINAL_MAX: Final = (1 << ORDINAL_BITS) - 1


class OtherShard(InvalidArgument):
    """A single-shard position was used for a different shard. Either the watched key differs, or the data was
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


def revision_of(at: At) -> int:
    """Return the revision of the change at `at`, which is the first revision not received completely."""
    return at >> ORDINAL_BITS


def seal_all(ats: Sequence[At]) -> str:
    """Encode a position for all shards. `ats` must be in hash token order."""
    return api.seal("pos", [_packed(at) for at in ats])


def seal_one(shard: ShardId, at: At) -> str:
    return api.seal("pos", [{shard: _packed(at)}])


def unseal(text: str, shards: Sequence[ShardId], wanted: Sequence[ShardId]) -> dict[ShardId, At]:
    """Decode a position into the point at which to resume in each of the `wanted` shards.

    Raises: InvalidArgument, if `text` is malformed or does not cover all wanted shards; Compacted, if it
    predates a restore into a different number of shards."""
    content = api.unseal("pos", text)
    named: Mapping[Any, Any]
    if len(content) == 1 and isinstance(content[0], dict):
        named = content[0]
    elif len(content) == len(shards):
        named = dict(zip(shards, content, strict=True))
    else:
        raise Compacted("the position predates a restore: it has a different number of shards")
    if not set(shards).issuperset(named):
        raise Compacted("the position predates a restore: its shard does not exist")
    if len(named) == len(wanted) == 1 and wanted[0] not in named:
        raise OtherShard(_unpacked(*named.values()))
    missing = [shard for shard in wanted if shard not in named]
    if missing:
        raise InvalidArgument(
            "the position is that of a narrower watch: it does not say where to go on in all shards",
            parameter="from",
        )
    return {shard: _unpacked(named[shard]) for shard in wanted}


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
