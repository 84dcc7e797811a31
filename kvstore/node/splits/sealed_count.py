"""Keeps this node's count of sealed shards up to date. That count is the shard map.

The count rises only with proof of a committed seal: a sealed replica, a replica of a child, a peer's notice
or the meta shard's record. The router also learns it from refusals. A count that lags costs only a detour,
because a sealed shard refuses every request.

The count has no file of its own. A start takes it from the saved cluster map and from the children that the
log lists, so a node that has had a child never again routes to its parent.
"""

from collections.abc import Iterable

from kvstore.base.runtime.protocols import Lane
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.router import Router
from kvstore.placement.hashing import SHARDS_MAX
from kvstore.types import NodeId, ShardId
from kvstore.wire.peer import ShardsSealed


class SealedCount:
    def __init__(self, host: Host, router: Router) -> None:
        self._host = host
        self._router = router
        host.register({ShardsSealed: self._on_notice})

    def learn_from_children(self, shards: Iterable[ShardId]) -> None:
        """Infer seals from the shards that are or were on this node: a child's parent is sealed."""
        parents = map(self._router.shard_map.parent_of, shards)
        self._router.learn_sealed(max((parent + 1 for parent in parents if parent is not None), default=0))

    def on_seal(self, shard: ShardId) -> None:
        """Handle the seal of a local replica, and tell all peers if the seal was not yet known."""
        if not self._router.shard_map.is_sealed(shard):
            self._router.learn_sealed(shard + 1)
            for node in self._host.peers:
                self.tell(node)

    def tell(self, node: NodeId) -> None:
        if self._router.shard_map.sealed:
            self._host.post(node, Lane.CONTROL, ShardsSealed(self._router.shard_map.sealed))

    def _on_notice(self, node: NodeId, notice: ShardsSealed) -> None:
        if self._router.shard_map.founding + notice.count <= SHARDS_MAX:
            self._router.learn_sealed(notice.count)
