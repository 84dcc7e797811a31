"""Tells what a change would do to the placement of the replicas."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial

from kvstore.base.encoding.cluster_status import PlannedMove, PlannedNode, PlanRow
from kvstore.base.runtime.promises import in_thread
from kvstore.core.placement import plan_placement
from kvstore.core.placement.domains import excess, failure_domains
from kvstore.core.placement.risks import risks
from kvstore.node.meta.observation import living_shards, members_of
from kvstore.node.node import Node
from kvstore.types import NodeId, ShardId


async def preview(node: Node, without: NodeId | None, *, zones_first: bool) -> PlanRow:
    """Plan as the balancer would while all nodes answer."""
    cluster_map, shard_map, settings = node.cluster_map, node.shard_map, node.cluster_map.settings
    members = members_of(cluster_map, () if without is None else (without, *cluster_map.extras_of(without)))
    now = {shard: node.router.desired_nodes.get(shard, ()) for shard in sorted(living_shards(node.router))}
    work = partial(
        plan_placement,
        shard_map,
        members,
        replication=settings.replication,
        virtual_nodes=settings.virtual_nodes,
        zones_first=zones_first or settings.zones_first,
        current=now,
        movable={shard for shard in now if cluster_map.is_placed_automatically(shard, shard_map)},
    )
    plan = await in_thread(node.runtime, work, thread="plan")
    held, planned = (Counter(each for nodes in placed.values() for each in nodes) for placed in (now, plan))
    return PlanRow(
        [
            PlannedMove(shard, sorted({*nodes} - {*plan[shard]}), sorted({*plan[shard]} - {*nodes}))
            for shard, nodes in now.items()
            if {*nodes} != {*plan[shard]}
        ],
        [PlannedNode(each.node, each.zone, held[each.node], planned[each.node]) for each in members],
        [*map(str, risks(members, plan, settings.replication))],
        [*map(str, risks(members, plan, settings.replication, before=now))],
    )


def move_warnings(node: Node, shard: ShardId, before: Sequence[NodeId], after: Sequence[NodeId]) -> list[str]:
    members, settings = members_of(node.cluster_map), node.cluster_map.settings
    added = risks(members, {shard: after}, settings.replication, {shard: before})
    warnings = [f"after this move, {risk}" for risk in added]
    is_enforced = settings.zones_first and node.config.placement.moves_max
    if is_enforced and excess(after, failure_domains(members, settings.replication), settings.replication):
        warnings.append("the balancer will spread this shard again, because zones-first is on")
    return warnings
