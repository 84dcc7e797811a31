"""Carries out the split steps that `placement/splits.py` decides: copying, sealing and retiring.

Every step may be repeated, also late and by a deposed leader of the meta shard. A shard is sealed only by its
own log, and the record `shards` changes only by compare-and-swap.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from kvstore import phrases
from kvstore.base.runtime.promises import sleep
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import ShardSealed
from kvstore.node.features import SPLITS_KEY
from kvstore.node.meta.cluster_map import ClusterMap, DesiredPlacement, decode_splits, encode, placement_key
from kvstore.node.meta.records import MetaRecords
from kvstore.node.replication.routing.router import Router
from kvstore.placement import Placement, ShardMap
from kvstore.placement.balancer import Observation
from kvstore.placement.splits import Splits, advanced, to_retire
from kvstore.store import commands
from kvstore.store.ops import BaseOp
from kvstore.store.results import Ok
from kvstore.store.splits.ops import HAS_PREPARED, IS_CLOSED, IS_PINNED, NO_OBSTACLE, OTHER_MEMBERS, Seal
from kvstore.store.txn.ops import Pause
from kvstore.types import ReplicaId, ShardId
from kvstore.wire.peer import LedShard

log = logging.getLogger(__name__)

WRITE_S: Final = 5.0
PAUSE_MS: Final = 1000
"""How long a shard refuses new transactions so that its prepared ones can finish. If some remain, as after a
coordinator's crash, the seal is tried again later."""
PAUSE_GAP_S: Final = 2.0
"""Transactions may be paused so that a shard can be sealed. If the seal still fails, they run for this long
before they are paused again."""
POLL_S: Final = 0.01

OBSTACLES: Final = {
    IS_CLOSED: "the end of a restore or recovery",
    OTHER_MEMBERS: "a change of its members",
    IS_PINNED: phrases.END_OF_BACKUP,
    HAS_PREPARED: "the end of a transaction",
}


class Splitter:
    """The async methods raise KvError if a shard does not answer. The balancer then tries again."""

    def __init__(
        self, cluster_map: ClusterMap, router: Router, records: MetaRecords, runtime: Runtime
    ) -> None:
        self._map = cluster_map
        self._router = router
        self._records = records
        self._runtime = runtime
        self._no_pause_until = 0.0
        self.refusal: tuple[ShardId, str] | None = None
        """The shard that refused the latest seal, and what that seal waits for."""

    # ---- the record ------------------------------------------------------------------------------

    async def advance(
        self, shard_map: ShardMap, observed: Observation, auto_shards: int, splits_max: int
    ) -> None:
        """Retire the shards that may go, and begin copies until `splits_max` splits are under way. Under the
        policy `auto`, raise the wanted number of shards to `auto_shards`."""
        retired = to_retire(self._map.splits, shard_map, observed)
        for shard in retired:
            children = {child: observed.desired[child] for child in shard_map.descendants_of(shard)}
            await self._pass_on_placement(shard, children)

        def following(record: Splits) -> Splits:
            self._router.learn_sealed(record.sealed)
            if record.is_auto and auto_shards > max(record.wanted, self._router.shard_map.count):
                record = replace(record, wanted=auto_shards)
            return advanced(record, self._router.shard_map, retired[-1] + 1 if retired else 0, splits_max)

        def wanted(stored: bytes | None) -> bytes | None:
            record = self._map.splits if stored is None else decode_splits(stored)
            changed = following(record)
            return None if changed == record else encode(changed)

        if following(self._map.splits) != self._map.splits:
            await self._records.replace(SPLITS_KEY, wanted, self._runtime.now() + WRITE_S)
        for shard in retired:
            log.info("shard=%d is retired", shard)

    async def _pass_on_placement(self, shard: ShardId, children: Placement) -> None:
        """Record the placement that each child has inherited, if it has none. Then delete the parent's."""
        deadline = self._runtime.now() + WRITE_S
        is_automatic = self._map.is_placed_automatically(shard, self._router.shard_map)
        for child, nodes in children.items():
            record = encode(DesiredPlacement(nodes, is_automatic))
            await self._records.create(placement_key(child), record, deadline)
        await self._records.delete(placement_key(shard), deadline)

    # ---- the seal --------------------------------------------------------------------------------

    async def seal(self, shards: Sequence[ShardId], led: Mapping[ShardId, LedShard]) -> None:
        """Seal the shards in order, and stop at the first that refuses. Each shard's voters must already have
        copied its data for the two children."""
        refusal = None
        for shard in shards:
            try:
                obstacle = await self._seal(shard, led[shard].voters)
            except ShardSealed:
                continue  # by an earlier attempt
            if obstacle != NO_OBSTACLE:
                refusal = shard, OBSTACLES[obstacle]
                break
            log.info("shard=%d is sealed", shard)
            self._router.learn_sealed(shard + 1)
        self.refusal = refusal

    async def _seal(self, shard: ShardId, voters: tuple[ReplicaId, ...]) -> int:
        """Try to seal the shard, and return the code of what prevents that, if anything. If prepared
        transactions are the only obstacle, pause new transactions and try again."""
        obstacle = (await self._write(shard, Seal(voters))).obstacle
        if obstacle != HAS_PREPARED or self._runtime.now() < self._no_pause_until:
            return obstacle
        pause_id, until = self._runtime.rng.randbytes(16), self._runtime.now() + PAUSE_MS / 1000
        try:
            if not (await self._write(shard, Pause(pause_id, PAUSE_MS))).is_in_force:
                return IS_PINNED  # a backup that is beginning holds the pause
            while obstacle == HAS_PREPARED and self._runtime.now() < until:
                await sleep(self._runtime, POLL_S)
                obstacle = (await self._write(shard, Seal(voters))).obstacle
            return obstacle
        finally:
            # A seal ends the pause itself. No need to wait for the answer, because the pause also expires.
            if obstacle != NO_OBSTACLE:
                self._no_pause_until = self._runtime.now() + PAUSE_GAP_S
                end = commands.encode(None, (Pause(pause_id, 0),))
                self._router.write(shard, end, True, self._runtime.now() + WRITE_S)

    async def _write[R: Ok](self, shard: ShardId, op: BaseOp[R]) -> R:
        return await self._router.run(shard, op, self._runtime.now() + WRITE_S)
