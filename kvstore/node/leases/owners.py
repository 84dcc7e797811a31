"""Looks up and assigns the owners of leases.

With authentication on, a lease belongs to the user that created it. A lease created while authentication was
off belongs to the first user that uses it.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.node.replication.parts import Part, ask_by_key
from kvstore.node.replication.router import Router
from kvstore.store import commands
from kvstore.store.leases.ops import HOME_PREFIX, Own, OwnResult


async def owners_of(
    router: Router, lease_ids: Sequence[bytes], deadline: float, user: bytes | None = None
) -> dict[bytes, bytes]:
    """Maps each of the leases that has an owner to that owner. If `user` is given, unowned leases are first
    assigned to that user. Raises: KvError."""
    distinct = list(dict.fromkeys(lease_ids))

    async def owners_in(part: Part) -> dict[bytes, bytes | None]:
        ids = [distinct[position] for position in part.positions]
        answer = await router.read(part.shard, ["lease_owners", ids], "linearizable", deadline)
        owners = dict(zip(ids, answer.value, strict=True))
        free = [lease_id for lease_id, owner in owners.items() if owner == b""]
        if free and user is not None:
            written = await router.write(part.shard, commands.encode(None, [Own(free, user)]), True, deadline)
            owners.update(zip(free, OwnResult(*written.result.results[0]).owners, strict=True))
        return owners

    found = await ask_by_key(router, [HOME_PREFIX + lease_id for lease_id in distinct], owners_in)
    return {lease_id: owner for _, owners in found for lease_id, owner in owners.items() if owner}
