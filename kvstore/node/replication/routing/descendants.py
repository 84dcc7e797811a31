"""Finds the shards that hold another shard's range now.

Records and cursors name shards by id, and outlive them. The id of a sealed shard stands for its living
descendants. An id can also be newer than this node's shard map. It then stands for its ancestor in that map,
whose refusal of the call brings the map up to date.
"""

from contextlib import suppress

from kvstore.base.runtime.promises import Promise
from kvstore.errors import ShardSealed
from kvstore.node.replication.calls import Answer
from kvstore.node.replication.routing.router import Router
from kvstore.placement import SHARDS_MAX, ShardMap
from kvstore.store.kv.queries import Clock
from kvstore.types import ShardId


def holders_of(shard_map: ShardMap, shard: ShardId) -> tuple[ShardId, ...]:
    """Return the living shards that cover the range of any data shard, in order."""
    if shard_map.is_sealed(shard):
        return shard_map.descendants_of(shard)
    return (shard_map.shard_of_token(shard_map.start_of(shard)),)


def write_to_leftmost(router: Router, shard: ShardId, command: bytes, deadline: float) -> Promise[Answer]:
    """Send a command that is safe to repeat to `shard` or, once that is sealed, to its leftmost descendant,
    which has its records of transactions."""
    token = router.shard_map.start_of(shard)
    return router.write(router.shard_map.shard_of_token(token), command, True, deadline, token)


async def has_existed(router: Router, shard: ShardId, deadline: float) -> bool:
    """Whether a data shard with this id lives or has been sealed. If so, `router.shard_map` knows it
    afterwards. Raises: the errors of a read."""
    if not 0 <= shard < 2 * SHARDS_MAX:
        return False
    while shard >= router.shard_map.sealed + router.shard_map.count:
        with suppress(ShardSealed):
            await router.read(holders_of(router.shard_map, shard)[0], Clock(), "linearizable", deadline)
            return False
    return True
