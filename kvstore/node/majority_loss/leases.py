"""Makes keys and their leases agree again after a recovery, so that no key outlives its lease.

A lease is stored in one shard, its *home*, and its keys may be in any other. The home may have lost the
grant, or the registration of a key's shard. That shard may have lost the deletion of its keys. In each case
nothing would ever delete them. So the keys of a lease that does not exist are deleted, and the shards of the
other keys are registered again.

The home may also have lost the end of a lease, which then lives again without its keys. Its renewals would
hide that from the holder. So it is revoked if another shard has its tombstone, and thus refuses its keys. A
higher generation elsewhere proves nothing: a recovery below level 10 lets the home count lower ones again.

This can run beside clients, and be repeated, because a key is listed before its home is asked. It runs once
the shards serve, because a transaction may lock such a key until then.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import NamedTuple

from kvstore.base.runtime.promises import gather, spawn
from kvstore.node.majority_loss.closed_shards import ClosedShards
from kvstore.store.format.keys import HOME_SHARD
from kvstore.store.leases.apply import EXPIRED
from kvstore.store.leases.ends import KEYS_MAX
from kvstore.store.leases.ops import HOME_PREFIX, Attach, Ended, EndedGeneration, Revoke
from kvstore.store.leases.queries import LeaseUse, LeaseUses
from kvstore.store.majority_loss.ops import SkipGenerations
from kvstore.store.majority_loss.queries import Generations
from kvstore.store.restore.apply import OPEN
from kvstore.store.restore.queries import FindRestore
from kvstore.store.results import LEASE_NOT_FOUND
from kvstore.store.standby.queries import FindStandby
from kvstore.store.standby.state import FOLLOWING, standby_of
from kvstore.types import ShardId


@dataclass(slots=True)
class LeaseReport:
    deleted_keys: int = 0
    revoked_leases: int = 0
    skipped: str | None = None
    """Why keys and leases were not compared."""


class _Found(NamedTuple):
    home: ShardId
    lease_id: bytes
    generation: int
    use: LeaseUse | None
    """The lease that the home has under this id."""


async def skip_generations(shards: ClosedShards, revision: int) -> None:
    """Call this before the shards open. `revision` is above every generation that was ever issued. Open
    shards skip too, because a recovery below level 10 may have opened them."""
    await gather([spawn(shards.write(each, SkipGenerations(revision))) for each in shards.all])


async def match_keys(shards: ClosedShards, report: LeaseReport) -> bool:
    """Adds its work to `report`. Returns False while a transaction locks a key whose lease is lost."""
    if any(await gather([spawn(_is_being_copied(shards, each)) for each in shards.all])):
        report.skipped = "the cluster is a standby, or a restore is unfinished"
        return True
    for shard in shards.all:  # One by one, so that a lease with several tombstones counts once.
        await _revoke_revived(shards, shard, report)
    return all(await gather([spawn(_match_shard(shards, each, report)) for each in shards.all]))


async def _is_being_copied(shards: ClosedShards, shard: ShardId) -> bool:
    """A restore or a mirror may send a key before its lease."""
    if (await shards.read(shard, FindRestore())).value.state != OPEN:
        return True
    return standby_of((await shards.read(shard, FindStandby())).value.standby).phase == FOLLOWING


async def _revoke_revived(shards: ClosedShards, shard: ShardId, report: LeaseReport) -> None:
    async for page in _pages(shards, shard, are_ended=True):
        for home, lease_id, generation, use in page:
            if use is not None and use.generation == generation:
                await shards.propose(home, Revoke(lease_id, generation))
                report.revoked_leases += 1


async def _match_shard(shards: ClosedShards, shard: ShardId, report: LeaseReport) -> bool:
    is_done = True
    async for page in _pages(shards, shard, are_ended=False):
        ended: list[EndedGeneration] = [
            (each.lease_id, each.generation, EXPIRED)
            for each in page
            if not await _register(shards, shard, each)
        ]
        is_done &= await _delete_keys(shards, shard, ended, report)
    return is_done


async def _pages(shards: ClosedShards, shard: ShardId, *, are_ended: bool) -> AsyncIterator[list[_Found]]:
    """Yields the generations of which `shard` has tombstones or keys, and whose home is another shard."""
    after = (b"", 0)
    while page := (await shards.read(shard, Generations(are_ended, *after))).value:
        after = page[-1]
        by_home: dict[ShardId, list[tuple[bytes, int]]] = {}
        for lease_id, generation in page:
            if (home := shards.holder_of(HOME_PREFIX + lease_id)) != shard:
                by_home.setdefault(home, []).append((lease_id, generation))
        for home, pairs in by_home.items():
            uses = (await shards.read(home, LeaseUses([lease_id for lease_id, _ in pairs]))).value
            yield [_Found(home, *pair, use) for pair, use in zip(pairs, uses, strict=True)]


async def _register(shards: ClosedShards, shard: ShardId, found: _Found) -> bool:
    """Registers `shard` for the generation, and returns whether that lives."""
    home, lease_id, generation, use = found
    if use is None or use.generation != generation:
        return False
    if any(shard in shards.holders(each) for each in use.shards if each != HOME_SHARD):
        return True
    return (await shards.propose(home, Attach(lease_id, generation, shard))).code != LEASE_NOT_FOUND


async def _delete_keys(
    shards: ClosedShards, shard: ShardId, ended: list[EndedGeneration], report: LeaseReport
) -> bool:
    while ended:
        result = await shards.write(shard, Ended(ended, KEYS_MAX))
        report.deleted_keys += result.deleted
        ended = [each for each, is_finished in zip(ended, result.finished, strict=True) if not is_finished]
        if not result.deleted:
            break
    return not ended
