"""Asks shards for their revisions, and so learns of splits that this node has not heard of."""

from collections.abc import Callable, Sequence
from contextlib import suppress

from kvstore.base.runtime.promises import gather, spawn
from kvstore.errors import ShardSealed
from kvstore.node.replication.routing.router import Router
from kvstore.node.watch.lineage import UnknownShards, inherit
from kvstore.placement import ShardMap
from kvstore.store.kv.queries import Revision, Revisions
from kvstore.types import ShardId

type Choose = Callable[[ShardMap], Sequence[ShardId]]
"""Returns the living shards of a map that a request needs."""


async def read_revisions(router: Router, choose: Choose, deadline: float) -> dict[ShardId, Revisions]:
    """Read the revisions of the chosen shards, linearizably. The result is for the router's map at the time
    of the return. A shard that splits after it has answered is not asked again. Raises: KvError."""
    answers: dict[ShardId, Revisions] = {}

    async def ask(shard: ShardId) -> None:
        with suppress(ShardSealed):
            answers[shard] = (await router.read(shard, Revision(), "linearizable", deadline)).value

    while True:
        shards = choose(router.shard_map)
        found = inherit(answers, router.shard_map, shards)
        if len(found) == len(shards):
            return found
        await gather([spawn(ask(shard)) for shard in shards if shard not in found])


async def locate_in_shards[T](
    router: Router,
    choose: Choose,
    locate: Callable[[ShardMap, Sequence[ShardId]], dict[ShardId, T]],
    deadline: float,
) -> dict[ShardId, T]:
    """Call `locate`, which reads a position or a cursor, for the chosen shards. If it raises UnknownShards,
    another node may know of more splits, so ask the shards and call it once more. Raises: KvError."""
    with suppress(UnknownShards):
        return locate(router.shard_map, choose(router.shard_map))
    await read_revisions(router, choose, deadline)
    return locate(router.shard_map, choose(router.shard_map))
