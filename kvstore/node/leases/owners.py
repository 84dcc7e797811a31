"""Looks up who may use leases: their owners, and which keys they have.

With authentication on, a lease belongs to the user that created it. A lease created while authentication was
off belongs to the first user that uses it.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import batched
from typing import Any, Final

from kvstore.base.runtime.promises import Promise, gather, spawn
from kvstore.node.leases.deletion import shards_with_keys
from kvstore.node.replication.routing.parts import Part, ask_by_key, ask_shards
from kvstore.node.replication.routing.router import Router
from kvstore.reserved import LEASE_HOMES
from kvstore.store.leases.ops import Own
from kvstore.store.leases.queries import KeysOutside, LeaseOwners, LeaseUse, LeaseUses
from kvstore.types import ShardId

LEASES_PER_QUERY: Final = 500


async def owners_of(
    router: Router, lease_ids: Sequence[bytes], deadline: float, user: bytes | None = None
) -> dict[bytes, bytes]:
    """Maps each of the leases that has an owner to that owner. If `user` is given, unowned leases are first
    assigned to that user. Raises: KvError."""
    distinct = list(dict.fromkeys(lease_ids))

    async def owners_in(part: Part) -> dict[bytes, bytes | None]:
        ids = [distinct[position] for position in part.positions]
        answer = await router.read(part.shard, LeaseOwners(ids), "linearizable", deadline)
        owners = dict(zip(ids, answer.value, strict=True))
        free = [lease_id for lease_id, owner in owners.items() if owner == b""]
        if free and user is not None:
            owned = await router.run(part.shard, Own(free, user), deadline)
            owners.update(zip(free, owned.owners, strict=True))
        return owners

    found = await ask_by_key(router, [LEASE_HOMES + lease_id for lease_id in distinct], owners_in)
    return {lease_id: owner for _, owners in found for lease_id, owner in owners.items() if owner}


async def uses_of(router: Router, lease_ids: Sequence[bytes], deadline: float) -> dict[bytes, LeaseUse]:
    """Returns how each existing lease is used. The result names no shard that has been split. Raises:
    KvError."""
    distinct = list(dict.fromkeys(lease_ids))
    uses: dict[bytes, LeaseUse] = {}

    async def read(part: Part) -> None:
        for positions in batched(part.positions, LEASES_PER_QUERY, strict=False):
            ids = [distinct[position] for position in positions]
            answer = await router.read(part.shard, LeaseUses(ids), "linearizable", deadline)
            for lease_id, use in zip(ids, answer.value, strict=True):
                if use is not None:
                    uses[lease_id] = use
                    use.shards = [*shards_with_keys(router.shard_map, part.shard, map(ShardId, use.shards))]

    await ask_by_key(router, [LEASE_HOMES + lease_id for lease_id in distinct], read)
    return uses


async def leases_with_keys_outside(
    router: Router,
    uses: Mapping[bytes, LeaseUse],
    bounds: list[bytes],
    deadline: float,
    on_elsewhere: Callable[[Promise[Any]], None] | None = None,
) -> list[bytes]:
    """Returns the leases that have a key in none of the ranges that begin and end at `bounds`.

    If `on_elsewhere` is given, all leases must have the same home shard. It is called with a promise that
    ends when all other shards have been searched.

    Raises: KvError."""
    by_shard: dict[ShardId, list[tuple[bytes, int]]] = {}
    for lease_id, use in uses.items():
        for shard in use.shards:
            by_shard.setdefault(ShardId(shard), []).append((lease_id, use.generation))
    outside: list[bytes] = []

    async def search(registered: ShardId) -> None:
        async def read(shard: ShardId, _is_doubtful: bool) -> None:
            left = by_shard[registered]
            while left:
                query = KeysOutside(left[:LEASES_PER_QUERY], bounds)
                found = (await router.read(shard, query, "linearizable", deadline)).value
                outside.extend(each[0] for each, has_key in zip(left, found, strict=False) if has_key)
                left = left[len(found) :]

        await ask_shards(router, [registered], read)

    searches = {shard: spawn(search(shard)) for shard in by_shard}
    if on_elsewhere and searches:
        home = router.shard_of(LEASE_HOMES + next(iter(uses)))
        if elsewhere := [each for shard, each in searches.items() if shard != home]:
            on_elsewhere(gather(elsewhere))
    await gather(searches.values())
    return outside
