"""Makes keys and their leases agree again after a recovery, so that no key outlives its lease.

A lease is stored in one shard, its *home*, and its keys may be in any other. The home may have lost the
grant, or the registration of a key's shard. That shard may have lost the deletion of its keys. In each case
nothing would ever delete them. So the keys of a lease that does not exist are deleted, and the shards of the
other keys are registered again. All of this can be repeated.
"""

from collections.abc import Collection

from kvstore.base.runtime.promises import gather, spawn
from kvstore.node.majority_loss.closed_shards import ClosedShards
from kvstore.store.format.keys import HOME_SHARD
from kvstore.store.leases.apply import EXPIRED
from kvstore.store.leases.ends import KEYS_MAX
from kvstore.store.leases.ops import HOME_PREFIX, Attach, Ended, EndedGeneration
from kvstore.store.leases.queries import LeaseUses
from kvstore.store.majority_loss.ops import SkipGenerations
from kvstore.store.majority_loss.queries import AttachedGenerations
from kvstore.store.results import LEASE_NOT_FOUND
from kvstore.store.standby.queries import FindStandby
from kvstore.store.standby.state import FOLLOWING, standby_of
from kvstore.types import ShardId


async def settle_leases(shards: ClosedShards, revision: int) -> list[ShardId]:
    """Call this before the shards open. `revision` is above all that the lost replicas can have counted to.

    Returns the closed shards if a transaction locks some of the keys, and else nothing. It may end only once
    they are open, so pass them to `match_keys` then."""
    closed = sorted(await shards.closed())
    await gather([spawn(shards.write(each, SkipGenerations(revision))) for each in closed])
    if (
        not closed
        or standby_of((await shards.read(closed[0], FindStandby())).value.standby).phase == FOLLOWING
    ):
        return []  # A standby's keys and leases are those that its mirror sends.
    return [] if await match_keys(shards, closed) else closed


async def match_keys(shards: ClosedShards, recovered: Collection[ShardId]) -> bool:
    """Returns whether all keys of lost leases are deleted."""
    holders = {holder for each in recovered for holder in shards.holders(each)}
    return all(await gather([spawn(_match_shard(shards, each, holders)) for each in shards.all]))


async def _match_shard(shards: ClosedShards, shard: ShardId, recovered: Collection[ShardId]) -> bool:
    is_done, after = True, (b"", 0)
    while page := (await shards.read(shard, AttachedGenerations(*after))).value:
        after = page[-1]
        by_home: dict[ShardId, list[tuple[bytes, int]]] = {}
        for lease_id, generation in page:
            home = shards.holder_of(HOME_PREFIX + lease_id)
            if home != shard and (home in recovered or shard in recovered):
                by_home.setdefault(home, []).append((lease_id, generation))
        for home, generations in by_home.items():
            is_done &= await _delete_keys(shards, shard, await _register(shards, home, shard, generations))
    return is_done


async def _register(
    shards: ClosedShards, home: ShardId, shard: ShardId, generations: list[tuple[bytes, int]]
) -> list[EndedGeneration]:
    """Registers `shard` for the generations that live, and returns the others."""
    uses = (await shards.read(home, LeaseUses([lease_id for lease_id, _ in generations]))).value
    ended: list[EndedGeneration] = []
    for (lease_id, generation), use in zip(generations, uses, strict=True):
        if use is not None and use.generation == generation:
            if any(shard in shards.holders(each) for each in use.shards if each != HOME_SHARD):
                continue
            if (await shards.propose(home, Attach(lease_id, generation, shard))).code != LEASE_NOT_FOUND:
                continue
        ended.append((lease_id, generation, EXPIRED))
    return ended


async def _delete_keys(shards: ClosedShards, shard: ShardId, ended: list[EndedGeneration]) -> bool:
    while ended:
        result = await shards.write(shard, Ended(ended, KEYS_MAX))
        ended = [each for each, is_finished in zip(ended, result.finished, strict=True) if not is_finished]
        if not result.deleted:
            break
    return not ended
