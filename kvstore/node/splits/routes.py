"""Tells the router on which nodes to look for each shard, also for those that a split has just made."""

from collections.abc import Mapping

from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.replication.routing.router import Router
from kvstore.placement import ShardMap
from kvstore.types import NodeId, ShardId, node_of
from kvstore.wire.boot_messages import ShardPlan

type NodesByShard = Mapping[ShardId, tuple[NodeId, ...]]


class ShardRoutes:
    def __init__(self, router: Router, cluster_map: ClusterMap) -> None:
        self._router = router
        self._map = cluster_map
        self._founding: dict[ShardId, tuple[NodeId, ...]] = {}

    def adopt_founding(self, plans: tuple[ShardPlan, ...]) -> None:
        """Note on which nodes each shard was founded. The router looks for a shard on those nodes until the
        shard has a desired placement."""
        self._founding = {plan.shard: tuple(map(node_of, plan.voters)) for plan in plans}

    def update(self) -> None:
        desired = {shard: placement.nodes for shard, placement in self._map.desired_placements.items()}
        self._router.desired_nodes = with_children(
            self._founding | desired, self._router.shard_map, self._map.splits.retired_below
        )


def with_children(placed: NodesByShard, shard_map: ShardMap, retired_below: int) -> NodesByShard:
    """Give each child that is not in `placed` its parent's nodes, and leave out the retired shards."""
    nodes = dict(placed)
    for parent in map(ShardId, range(shard_map.sealed)):
        if parent in nodes:
            for child in shard_map.children_of(parent):
                nodes.setdefault(child, nodes[parent])
    return {shard: each for shard, each in nodes.items() if shard >= retired_below}
