"""Deletes the keys of expired and revoked leases in the background.

A lease is stored in one shard, its *home*, but its keys may be in any shard. A *generation* is one life of a
lease id, from grant to end. The home shard stores the ended generations and the shards that may still have
their keys. Its leader sends the deletions, so a new leader continues the work. The ops are idempotent. Keys
are deleted a few at a time, and an unreachable shard delays only its own keys.
"""

import logging
from typing import Final

import msgspec

from kvstore.base.runtime.promises import Promise, gather, spawn
from kvstore.errors import Fatal
from kvstore.node.leases.deletion import DEADLINE_S, REPORT_S, delete_keys, report_done, shards_with_keys
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.store.format import keys
from kvstore.store.leases.apply import REVOKED
from kvstore.store.leases.ops import EndedGeneration
from kvstore.store.leases.queries import EndedLeases
from kvstore.store.standby.state import MIRRORED_GENERATION
from kvstore.types import ShardId

log = logging.getLogger(__name__)

NODE_KEYS: Final = 100
"""The number of keys whose deletion this node requests per tick, over all shards."""
SLICE_MIN: Final = 20
GENERATIONS_MAX: Final = 100
"""The maximum number of ended generations that one call of `_delete_slice` handles."""
SKIP_S: Final = 2.0
REVOKER_S: Final = 2 * REPORT_S
"""For this long after a revoke, this module leaves the keys alone: the request deletes and reports them."""
BACK_OFF_S: Final = 0.1
BACK_OFF_MAX_S: Final = 1.6


class _Home(msgspec.Struct):
    """Progress on one home shard, while its replica here is the leader."""

    after: int = 0
    """Paging cursor: the next query lists the generations after this one. 0 starts from the beginning."""
    last: int = 0
    """The last generation that was issued when this walk began. Without this end, it would follow a stream of
    new revokes for ever."""
    is_busy: bool = False
    until: float = 0.0
    back_off_s: float = 0.0
    first_seen: dict[int, float] = {}
    """When each revoked generation of this walk through the list was first seen. `REVOKER_S` counts from
    then."""
    seen_before: dict[int, float] = {}
    """The same for the previous walk."""
    has_young: bool = False
    """The last page had a revoke that is left alone. Backing off for that would delay expired leases."""


class LeaseEnds:
    def __init__(self, host: Host, router: Router) -> None:
        self._host = host
        self._router = router
        self._homes: dict[ShardId, _Home] = {}
        self._skipped: dict[ShardId, float] = {}
        """For each shard that did not answer, the time until which it is skipped."""

    def sweep(self) -> None:
        """Called on each tick. Starts deleting for every home shard that is led here and has ended leases."""
        now = self._host.runtime.now()
        open_homes = []
        for shard, replica in self._host.replicas.items():
            if replica.led_term is None or not replica.may.lead or not replica.machine.has_lease_ends:
                self._homes.pop(shard, None)
                continue
            home = self._homes.setdefault(shard, _Home())
            if not home.is_busy and home.until <= now:
                open_homes.append((replica, home))
        for replica, home in open_homes:
            home.is_busy = True
            spawn(self._round(replica, home, NODE_KEYS // len(open_homes), now)).on_done(_report)

    async def _round(self, replica: Replica, home: _Home, room: int, now: float) -> None:
        progress = 0
        try:
            progress = await self._delete_slice(replica, home, room, now)
        finally:
            if progress or home.has_young:
                home.back_off_s = 0.0
            elif home.after == 0:
                home.back_off_s = min(max(BACK_OFF_S, 2 * home.back_off_s), BACK_OFF_MAX_S)
            home.is_busy, home.until = False, self._host.runtime.now() + home.back_off_s

    async def _delete_slice(self, replica: Replica, home: _Home, room: int, now: float) -> int:
        """Deletes about `room` keys. Returns the number of deleted keys plus finished generations."""
        query = EndedLeases(home.after, GENERATIONS_MAX)
        try:
            if home.after == 0:
                home.last = int.from_bytes(replica.machine.engine.get(keys.LEASE_GENERATION) or b"")
            rows = replica.machine.query(query)
        except Fatal as error:
            replica.read_failed(error)
            rows = []
        if home.after == 0:
            home.seen_before, home.first_seen = home.first_seen, {}
        home.has_young = False
        home.after = rows[-1].generation if len(rows) == GENERATIONS_MAX else 0
        if home.last < home.after < MIRRORED_GENERATION:
            home.after = MIRRORED_GENERATION - 1  # A mirror's generations are above all that are issued here.
        by_shard: dict[ShardId, list[EndedGeneration]] = {}
        for row in rows:
            if row.kind == REVOKED and self._is_young(home, row.generation, now):
                home.has_young = True
                continue
            for shard in map(ShardId, row.shards):
                by_shard.setdefault(shard, []).append((row.lease_id, row.generation, row.kind))
        self._skipped = {shard: until for shard, until in self._skipped.items() if until > now}
        asked = {*shards_with_keys(self._router.shard_map, replica.shard, by_shard)} - self._skipped.keys()
        if not asked:
            return 0
        limit = max(SLICE_MIN, room // len(asked))
        rounds = [
            spawn(self._delete_on(replica.shard, shard, generations, limit, now + DEADLINE_S))
            for shard, generations in by_shard.items()
        ]
        return sum(await gather(rounds))

    @staticmethod
    def _is_young(home: _Home, generation: int, now: float) -> bool:
        home.first_seen[generation] = home.seen_before.get(generation, now)
        return now - home.first_seen[generation] < REVOKER_S

    async def _delete_on(
        self, home: ShardId, shard: ShardId, generations: list[EndedGeneration], limit: int, deadline: float
    ) -> int:
        deletion = await delete_keys(self._router, home, shard, generations, limit, deadline, self._skipped)
        self._skipped.update(dict.fromkeys(deletion.unreachable, self._host.runtime.now() + SKIP_S))
        return deletion.deleted + await report_done(self._router, home, deletion.done, deadline)


def _report(done: Promise[None]) -> None:
    if done.error is not None:
        log.error("deleting the keys of ended leases failed", exc_info=done.error)
