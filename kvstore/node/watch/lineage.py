"""Carries one value per shard, such as a revision, from one shard map to another.

A child shard inherits the value of its parent. Positions and cursors hold such values as a list without shard
ids: it has one entry for each of 2^d equal ranges of the hash tokens, where d is the depth of the narrowest
shard. A wider shard repeats its entry. So the first d bits of a key's token are the index of its entry,
whichever shards are split. Clients rely on that.

A node that gets a list from a newer map than its own asks the shards before it refuses it.
"""

from collections.abc import Iterable, Mapping, Sequence

from kvstore.errors import Compacted
from kvstore.placement import ShardMap
from kvstore.placement.hashing import TOKEN_BITS
from kvstore.types import ShardId


class UnknownShards(Compacted):
    """A position or cursor was made for shards that the map does not have. Either this node has not heard of
    a split yet, or the data was restored into a cluster with a different number of shards."""


def inherit[T](
    values: Mapping[ShardId, T], shard_map: ShardMap, wanted: Iterable[ShardId]
) -> dict[ShardId, T]:
    """Return the value of each wanted shard, or else of its nearest ancestor. Shards with neither are left
    out."""
    found = {}
    for shard in wanted:
        source: ShardId | None = shard
        while source is not None and source not in values:
            source = shard_map.parent_of(source)
        if source is not None:
            found[shard] = values[source]
    return found


def spread[T](values: Sequence[T], shard_map: ShardMap, shards: Iterable[ShardId]) -> Sequence[T]:
    """Return the list for the `values` of `shards`, which cover all hash tokens in order. The shards may be
    living or sealed in `shard_map`."""
    if len(values) == 1 << shard_map.bits:
        return values
    depths = [shard_map.bits_of(shard) for shard in shards]
    deepest = max(depths)
    return [value for value, depth in zip(values, depths, strict=True) for _ in range(1 << (deepest - depth))]


def collapse[T](
    entries: Sequence[T], shard_map: ShardMap, wanted: Iterable[ShardId], what: str
) -> dict[ShardId, T]:
    """Return the value of each wanted shard in a list from `spread`. `what` names the list in errors.

    Raises: UnknownShards, if the entries within one shard differ; Compacted, if no split of this cluster
    leads to a list of this length."""
    count = len(entries)
    detail = f"the {what} predates a restore: it has a different number of shards"
    if count < shard_map.founding or count.bit_count() != 1:
        raise Compacted(detail)
    found = {}
    for shard in wanted:
        first = shard_map.start_of(shard) * count >> TOKEN_BITS
        own = entries[first : first + max(1, count >> shard_map.bits_of(shard))]
        if own.count(own[0]) < len(own):
            raise UnknownShards(detail)
        found[shard] = own[0]
    return found
