"""Makes keys and their leases agree again after a recovery, so that no key outlives its lease.

A lease is stored in one shard, its *home*, and its keys may be in any other. The home may have lost the
grant, or the registration of a key's shard. That shard may have lost the deletion of its keys. In each case
nothing would ever delete them. So the keys of a lease that does not exist are deleted, and the shards of the
other keys are registered again.

That can run beside clients, and be repeated, because a key is listed before its home is asked. It runs once
the shards serve, because a transaction may lock such a key until then.

The home may also have lost the end of a lease, which then lives again without its keys. Its renewals would
hide that from the holder. So it is revoked if another shard has its tombstone, or knows a later grant. This
is done only while the home is closed: afterwards it may issue the lost generations again, below level 10.
If such an earlier recovery has left its lost keys, this one may revoke a lease that was granted in between.
"""

import logging
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from kvstore.base.runtime.promises import gather, spawn
from kvstore.node.majority_loss.closed_shards import ClosedShards
from kvstore.reserved import LEASE_HOMES
from kvstore.store.format.keys import HOME_SHARD
from kvstore.store.leases.apply import EXPIRED
from kvstore.store.leases.ends import KEYS_MAX
from kvstore.store.leases.ops import Attach, Ended, EndedGeneration
from kvstore.store.leases.queries import LeaseUse, LeaseUses
from kvstore.store.majority_loss.ops import RevokeRevived, SkipGenerations
from kvstore.store.majority_loss.queries import Generations
from kvstore.store.restore.apply import OPEN, SETTLING
from kvstore.store.restore.queries import FindRestore
from kvstore.store.results import LEASE_NOT_FOUND
from kvstore.store.standby.queries import FindStandby
from kvstore.store.standby.state import FOLLOWING, MIRRORED_GENERATION, standby_of
from kvstore.types import ShardId

log = logging.getLogger(__name__)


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


async def revoke_revived(shards: ClosedShards, report: LeaseReport) -> None:
    """Call this before the shards open."""
    if (closed := await shards.closed()) and not await _is_being_copied(shards):
        await gather(
            spawn(_revoke_by(shards, shard, closed, report, are_ended=are_ended))
            for shard in shards.all
            for are_ended in (True, False)
        )


async def match_keys(shards: ClosedShards, report: LeaseReport) -> bool:
    """Returns False while a transaction locks a key whose lease is lost."""
    if await _is_being_copied(shards):
        report.skipped = "the cluster is a standby, or a restore is unfinished"
        return True
    return all(await gather([spawn(_match_shard(shards, each, report)) for each in shards.all]))


async def _is_being_copied(shards: ClosedShards) -> bool:
    """A restore or a mirror may send a key before its lease."""
    restores = await gather(shards.read(each, FindRestore()) for each in shards.all)
    if any(each.value.state not in (OPEN, SETTLING) for each in restores):
        return True
    standbys = await gather(shards.read(each, FindStandby()) for each in shards.all)
    return any(standby_of(each.value.standby).phase == FOLLOWING for each in standbys)


async def _revoke_by(
    shards: ClosedShards,
    shard: ShardId,
    closed: Mapping[ShardId, bytes],
    report: LeaseReport,
    *,
    are_ended: bool,
) -> None:
    """Revokes the leases that the tombstones or the keys of `shard` show to have ended."""
    async for page in _pages(shards, shard, are_ended=are_ended):
        home, revived = page[0].home, []
        for _, lease_id, generation, use in page:
            if use and (
                _order(use.generation) < _order(generation) or (are_ended and use.generation == generation)
            ):
                revived.append((lease_id, use.generation))
        if revived and home in closed:
            count = (await shards.write(home, RevokeRevived(closed[home], revived))).count
            report.revoked_leases += count
            log.warning("shard=%d has revoked %d leases whose end it had lost", home, count)


def _order(generation: int) -> int:
    """A mirrored lease is older than all that the promoted cluster has granted."""
    return 0 if generation >= MIRRORED_GENERATION else generation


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
    """Yields the generations of which `shard` has tombstones or keys, and whose home is another shard. A
    page has one home."""
    after = (b"", 0)
    while page := (await shards.read(shard, Generations(are_ended, *after))).value:
        after = page[-1]
        by_home: dict[ShardId, list[tuple[bytes, int]]] = {}
        for lease_id, generation in page:
            if (home := shards.holder_of(LEASE_HOMES + lease_id)) != shard:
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
        ended = [each for each, is_finished in zip(ended, result.finished, strict=True) if not is_finished]
        if not result.deleted:
            break
        report.deleted_keys += result.deleted
        log.warning("shard=%d has deleted %d keys whose leases were lost", shard, result.deleted)
    return not ended
