"""Carries the ends of leases to the shards of their keys: each home's leader, until all have acknowledged.

What has ended and who must still be told is in the home's tablet, so whoever leads next goes on. Telling
twice is harmless. A lease with very many keys goes in slices, a few in each tick, and a shard that does
not answer holds up nobody but its own keys.
"""

from __future__ import annotations

import logging
from typing import Final

import msgspec

from kvstore.errors import KvError
from kvstore.node.leases.keepalive import delete_keys
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.router import Router
from kvstore.runtime.promises import gather, spawn
from kvstore.store.leases.apply import REVOKED
from kvstore.store.leases.ops import EndedGeneration
from kvstore.store.leases.queries import EndedRow
from kvstore.types import ShardId

log = logging.getLogger(__name__)

NODE_KEYS: Final = 100
"""Keys that this node has deleted in a tick, over all shards."""
SLICE_MIN: Final = 20
GENERATIONS_MAX: Final = 100
"""Ended grants that one round takes up."""
DEADLINE_S: Final = 2.0
SKIP_S: Final = 2.0
REVOKER_S: Final = 1.0
"""Whoever revoked is telling the shards: for so long nobody else needs to."""
BACK_OFF_S: Final = 0.1
BACK_OFF_MAX_S: Final = 1.6


class _Home(msgspec.Struct):
    """Progress on one home shard, while its replica here is the leader."""

    after: int = 0
    """The current pass has covered the generations up to this one."""
    is_busy: bool = False
    until: float = 0.0
    back_off_s: float = 0.0
    first_seen: dict[int, float] = {}
    """When each revoked generation was first seen, see `REVOKER_S`."""


class LeaseEnds:
    def __init__(self, host: Host, router: Router) -> None:
        self._host = host
        self._router = router
        self._homes: dict[ShardId, _Home] = {}
        self._skipped: dict[ShardId, float] = {}
        """Until when shards that did not answer are left alone."""

    def sweep(self) -> None:
        """Each tick: one round for every home that has something to tell."""
        now = self._host.runtime.now()
        open_homes = []
        for shard, replica in self._host.replicas.items():
            if replica.led_term is None or not replica.machine.has_lease_ends:
                self._homes.pop(shard, None)
                continue
            home = self._homes.setdefault(shard, _Home())
            if not home.is_busy and home.until <= now:
                open_homes.append((replica, home))
        for replica, home in open_homes:
            home.is_busy = True
            outcome = spawn(self._round(replica, home, NODE_KEYS // len(open_homes), now))
            outcome.on_done(lambda settled: self._report(settled.error))

    @staticmethod
    def _report(error: BaseException | None) -> None:
        if error is not None:
            log.error("deleting the keys of ended leases failed", exc_info=error)

    async def _round(self, replica: Replica, home: _Home, room: int, now: float) -> None:
        try:
            progress = await self._delete_slice(replica, home, room, now)
        finally:
            home.is_busy = False
        if progress:
            home.back_off_s = 0.0
        elif home.after == 0:
            home.back_off_s = min(max(BACK_OFF_S, 2 * home.back_off_s), BACK_OFF_MAX_S)
        home.until = self._host.runtime.now() + home.back_off_s

    async def _delete_slice(self, replica: Replica, home: _Home, room: int, now: float) -> int:
        """One round; how many grants or keys it got rid of."""
        rows = [EndedRow(*row) for row in replica.machine.query(["lease_ends", home.after, GENERATIONS_MAX])]
        home.after = rows[-1].generation if len(rows) == GENERATIONS_MAX else 0
        by_shard: dict[ShardId, list[EndedGeneration]] = {}
        for row in rows:
            if row.kind == REVOKED and self._is_young(home, row.generation, now):
                continue
            for shard in map(ShardId, row.shards):
                if self._skipped.get(shard, 0.0) <= now:
                    by_shard.setdefault(shard, []).append((row.lease_id, row.generation, row.kind))
        if not by_shard:
            return 0
        limit = max(SLICE_MIN, room // len(by_shard))
        rounds = [
            spawn(self._delete_on(replica.shard, shard, generations, limit, now + DEADLINE_S))
            for shard, generations in by_shard.items()
        ]
        return sum(await gather(rounds))

    @staticmethod
    def _is_young(home: _Home, generation: int, now: float) -> bool:
        if len(home.first_seen) > 10 * GENERATIONS_MAX:
            home.first_seen.clear()
        return now - home.first_seen.setdefault(generation, now) < REVOKER_S

    async def _delete_on(
        self, home: ShardId, shard: ShardId, generations: list[EndedGeneration], limit: int, deadline: float
    ) -> int:
        try:
            deleted, finished = await delete_keys(self._router, home, shard, generations, limit, deadline)
            return deleted + finished
        except KvError:
            self._skipped[shard] = self._host.runtime.now() + SKIP_S
            return 0
