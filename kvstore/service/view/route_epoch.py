"""The epoch of a routing table: its high bits count the sealed shards, and its low bits all other changes.

Clients only send it back. It stays below 2**53, so that every JSON parser reads it exactly.
"""

from typing import Final

from kvstore.placement import ShardMap
from kvstore.types import ShardId

_CHANGE_BITS: Final = 40


def epoch_of(shard_map: ShardMap, change_count: int) -> int:
    return shard_map.sealed << _CHANGE_BITS | change_count % (1 << _CHANGE_BITS)


def predates(epoch: int, shard: ShardId, shard_map: ShardMap) -> bool:
    """Whether the routing table of this epoch is from before the split that made the data shard `shard`."""
    return shard_map.founding + 2 * (epoch >> _CHANGE_BITS) <= shard
