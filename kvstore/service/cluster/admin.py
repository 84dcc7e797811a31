"""Administration of the cluster, its nodes and its shards.

This module checks the grants. `view/node_view.py` gathers the cluster's state, and `control.py` carries out
the changes.
"""

from kvstore.base.encoding.admin_bodies import NewNode, Recover, Resize, check_fields
from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, PlanRow, ShardRow
from kvstore.errors import NoLeader, NotFound
from kvstore.placement import ShardMap
from kvstore.rules.access.caller import joiner_name
from kvstore.rules.access.grants import ADMIN, BACKUP
from kvstore.service.backend import Backend
from kvstore.service.cluster.control import ClusterControl
from kvstore.service.context import Context
from kvstore.service.view.cluster_state import (
    AddedNodeRow,
    CanStopRow,
    MoveRow,
    MovesRow,
    RebuildRow,
    ReclaimRow,
    RecoveryRow,
    Transferred,
    UpgradeRow,
    VerifyRow,
)
from kvstore.types import META_SHARD, NodeId, ShardId


class Admin:
    def __init__(self, backend: Backend, control: ClusterControl) -> None:
        self._backend = backend
        self._view = backend.view
        self._control = control

    # ---- the cluster -----------------------------------------------------------------------------

    async def cluster(self, context: Context) -> ClusterRow:
        context.caller.use(BACKUP)
        return await self._view.cluster()

    async def resize(self, context: Context, change: Resize) -> ClusterRow:
        """Begin to change the number of shards or the replication, and return the progress."""
        context.caller.use(ADMIN)
        check_fields(change)
        await self._control.resize(change, context.deadline)
        return await self._view.cluster()

    async def plan(self, context: Context, without: NodeId | None, *, zones_first: bool) -> PlanRow:
        context.caller.use(ADMIN)
        return await self._control.plan(without, zones_first=zones_first)

    async def upgrade(self, context: Context) -> UpgradeRow:
        context.caller.use(ADMIN)
        return UpgradeRow(await self._control.upgrade(context.deadline))

    async def reclaim(self, context: Context, *, keeps_history: bool, is_forced: bool = False) -> ReclaimRow:
        context.caller.use(ADMIN)
        return await self._control.reclaim(context.deadline, keeps_history=keeps_history, is_forced=is_forced)

    async def recover(self, context: Context, step: Recover) -> RecoveryRow:
        context.caller.use(ADMIN)
        check_fields(step)
        return await self._control.recover(step, context.deadline)

    # ---- nodes -----------------------------------------------------------------------------------

    async def nodes(self, context: Context) -> list[NodeRow]:
        context.caller.use(ADMIN)
        return await self._view.nodes()

    async def add_node(self, context: Context, node: NewNode) -> AddedNodeRow:
        """Reserve an id for a new node, which needs `admin`, or admit that node when it calls with the id of
        its data directory, for which its join token is enough."""
        if not (node.directory and context.caller.name == joiner_name(node.id)):
            context.caller.use(ADMIN)
        check_fields(node)
        return await self._control.add_node(node, context.deadline)

    async def can_stop(self, context: Context, node: NodeId) -> CanStopRow:
        context.caller.use(ADMIN)
        return await self._control.can_stop(node, context.deadline)

    async def drain_node(self, context: Context, node: NodeId, *, undo: bool = False) -> MovesRow:
        context.caller.use(ADMIN)
        replica_count = await self._control.drain_node(node, context.deadline, undo=undo)
        return MovesRow(0 if undo else replica_count)

    async def remove_node(self, context: Context, node: NodeId, *, is_dead: bool = False) -> MovesRow:
        context.caller.use(ADMIN)
        replica_count = await self._control.remove_node(node, context.deadline, is_dead=is_dead)
        return MovesRow(replica_count)

    # ---- shards ----------------------------------------------------------------------------------

    async def shards(self, context: Context) -> list[ShardRow]:
        """Return all shards except the meta shard."""
        context.caller.use(ADMIN)
        return [row for row in await self._view.shard_rows() if row.id != META_SHARD]

    async def shard(self, context: Context, shard: ShardId) -> ShardRow:
        context.caller.use(ADMIN)
        for row in await self._view.shard_rows():
            if row.id == shard:
                return row
        self._check_living(shard)
        raise NotFound(f"this node has no information about shard {shard}")

    async def transfer(self, context: Context, shard: ShardId, to: NodeId) -> Transferred:
        authorize_shard(self._backend, context, shard)
        self._check_living(shard)
        await self._control.transfer(shard, to, context.deadline)
        return Transferred(shard, to, self._view.leader_of(shard))

    async def plan_move(self, context: Context, shard: ShardId, source: NodeId, target: NodeId) -> PlanRow:
        authorize_shard(self._backend, context, shard)
        self._check_living(shard)
        return self._control.plan_move(shard, source, target)

    async def move(self, context: Context, shard: ShardId, source: NodeId, target: NodeId) -> MoveRow:
        authorize_shard(self._backend, context, shard)
        self._check_living(shard)
        return await self._control.move(shard, source, target, context.deadline)

    async def rebuild(self, context: Context, shard: ShardId, node: NodeId) -> RebuildRow:
        authorize_shard(self._backend, context, shard)
        self._check_living(shard)
        return await self._control.rebuild(shard, node, context.deadline)

    async def verify(
        self, context: Context, shard: ShardId, run: int | None = None, trust: NodeId | None = None
    ) -> VerifyRow:
        authorize_shard(self._backend, context, shard)
        if trust is None:  # A sealed shard may be disputed too, and then holds up its split.
            self._check_living(shard)
        try:
            return await self._control.verify(shard, run, context.deadline, trust)
        except NoLeader:
            self._check_living(shard)
            raise

    def _check_living(self, shard: ShardId) -> None:
        shard_map = self._backend.router.shard_map
        if shard_map.is_sealed(shard):
            low, high = shard_map.children_of(shard)
            raise NotFound(f"shard {shard} was split into {low} and {high}; {_living(shard_map)}")


def authorize_shard(backend: Backend, context: Context, shard: ShardId, grant: str = ADMIN) -> None:
    """Require the grant and an existing shard, and note that the request is about this shard."""
    context.caller.use(grant)
    check_shard(backend, shard)
    context.shard = shard


def check_shard(backend: Backend, shard: ShardId) -> None:
    """Raise NotFound unless the shard is living or sealed."""
    shard_map = backend.router.shard_map
    if shard != META_SHARD and not 0 <= shard < shard_map.sealed + shard_map.count:
        raise NotFound(f"there is no shard '{shard}'; {_living(shard_map)}")


def _living(shard_map: ShardMap) -> str:
    return f"shards are {min(shard_map.shards)} to {max(shard_map.shards)}"
