"""Looks up and assigns the owners of leases.

With authentication on, a lease belongs to the user that created it. A lease created while authentication was
off belongs to the first user that uses it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvstore.node.replication.router import Router
from kvstore.runtime.promises import gather, spawn
from kvstore.store import commands
from kvstore.store.leases.ops import Own, OwnResult
from kvstore.types import ShardId


async def owned_by_others(
    router: Router,
    home_of: Callable[[bytes], ShardId],
    lease_ids: Sequence[bytes],
    user: bytes,
    deadline: float,
) -> frozenset[bytes]:
    """Returns the leases that belong to other users, and assigns unowned ones to `user`. Raises: KvError."""
    homes = _by_home(home_of, lease_ids)
    found = await gather(
        [spawn(_foreign_at(router, home, ids, user, deadline)) for home, ids in homes.items()]
    )
    return frozenset(lease_id for ids in found for lease_id in ids)


async def owners_of(
    router: Router, home_of: Callable[[bytes], ShardId], lease_ids: Sequence[bytes], deadline: float
) -> dict[bytes, bytes]:
    """Maps each of the leases that has an owner to that owner. Raises: KvError."""
    homes = _by_home(home_of, lease_ids)
    reads = [
        router.read(home, ["lease_owners", ids], "linearizable", deadline) for home, ids in homes.items()
    ]
    return {
        lease_id: owner
        for ids, answer in zip(homes.values(), await gather(reads), strict=True)
        for lease_id, owner in zip(ids, answer.value, strict=True)
        if owner
    }


def _by_home(home_of: Callable[[bytes], ShardId], lease_ids: Sequence[bytes]) -> dict[ShardId, list[bytes]]:
    homes: dict[ShardId, list[bytes]] = {}
    for lease_id in dict.fromkeys(lease_ids):
        homes.setdefault(home_of(lease_id), []).append(lease_id)
    return homes


async def _foreign_at(
    router: Router, home: ShardId, lease_ids: list[bytes], user: bytes, deadline: float
) -> list[bytes]:
    owners = (await router.read(home, ["lease_owners", lease_ids], "linearizable", deadline)).value
    free = [lease_id for lease_id, owner in zip(lease_ids, owners, strict=True) if owner == b""]
    known = dict(zip(lease_ids, owners, strict=True))
    if free:
        command = commands.encode(None, [Own(free, user)])
        answer = await router.write(home, command, True, deadline)
        known.update(zip(free, OwnResult(*answer.result.results[0]).owners, strict=True))
    return [lease_id for lease_id, owner in known.items() if owner is not None and owner != user]
