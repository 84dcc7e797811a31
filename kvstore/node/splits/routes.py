"""Finds the nodes of shards that have no desired placement yet, because a split has just made them."""

from __future__ import annotations

from collections.abc import Mapping

from kvstore.core.placement import ShardMap
from kvstore.types import NodeId, ShardId

NodesByShard = Mapping[ShardId, tuple[NodeId, ...]]


def with_children(placed: NodesByShard, shard_map: ShardMap, retired_below: int) -> NodesByShard:
    """Give each child that is not in `placed` its parent's nodes, and leave out the retired shards."""
    nodes = dict(placed)
    for parent in map(ShardId, range(shard_map.sealed)):
        if parent in nodes:
            for child in shard_map.children_of(parent):
                nodes.setdefault(child, nodes[parent])
    return {shard: each for shard, each in nodes.items() if shard >= retired_below}
