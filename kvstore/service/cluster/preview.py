"""Tells what a change would do to the placement of the replicas."""

from collections import Counter
from collections.abc import Sequence
from functools import partial

from kvstore.base.encoding.cluster_status import PlannedMove, PlannedNode, PlanRow
from kvstore.base.runtime.promises import in_thread
from kvstore.node.meta.observation import living_shards, members_of
from kvstore.node.moves.manual import moved
from kvstore.node.node import Node
from kvstore.placement import Member, Placement, plan_placement
from kvstore.placement.domains import excess, failure_domains
from kvstore.placement.risks import risks
from kvstore.types import NodeId, ShardId


async def preview(
    node: Node, without: NodeId | None, down: Sequence[NodeId], *, zones_first: bool
) -> PlanRow:
    """Plan as the balancer would while all nodes answer. Add the risks of replacing the nodes in `down`."""
    leaving = () if without is None else (without, *node.cluster_map.extras_of(without))
    row = await _plan(node, leaving, zones_first=zones_first)
    if others := [each for each in down if each not in leaving]:
        worse = await _plan(node, (*leaving, *others), zones_first=zones_first)
        for known, found in ((row.risks, worse.risks), (row.new_risks, worse.new_risks)):
            known.extend(
                f"{each}, unless you start {', '.join(others)}" for each in found if each not in known
            )
    return row


def preview_move(node: Node, shard: ShardId, source: NodeId, target: NodeId) -> PlanRow:
    """Raises: InvalidArgument, if the move is not allowed."""
    cluster_map, now = node.cluster_map, _placement(node)
    records = {each: cluster_map.effective(each) for each in cluster_map.nodes}
    plan = now | {shard: moved(shard, now.get(shard, ()), source, target, records)}
    return _row(members_of(cluster_map), now, plan, cluster_map.settings.replication)


async def _plan(node: Node, leaving: Sequence[NodeId], *, zones_first: bool) -> PlanRow:
    cluster_map, shard_map, settings = node.cluster_map, node.shard_map, node.cluster_map.settings
    members, now = members_of(cluster_map, leaving), _placement(node)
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
    return _row(members, now, await in_thread(node.runtime, work, thread="plan"), settings.replication)


def _placement(node: Node) -> Placement:
    return {shard: node.router.desired_nodes.get(shard, ()) for shard in sorted(living_shards(node.router))}


def _row(members: Sequence[Member], now: Placement, plan: Placement, replication: int) -> PlanRow:
    held, planned = (Counter(each for nodes in placed.values() for each in nodes) for placed in (now, plan))
    return PlanRow(
        [
            PlannedMove(shard, sorted({*nodes} - {*plan[shard]}), sorted({*plan[shard]} - {*nodes}))
            for shard, nodes in now.items()
            if {*nodes} != {*plan[shard]}
        ],
        [PlannedNode(each.node, each.zone, held[each.node], planned[each.node]) for each in members],
        [*map(str, risks(members, plan, replication))],
        [*map(str, risks(members, plan, replication, before=now))],
    )


def move_warnings(node: Node, shard: ShardId, before: Sequence[NodeId], after: Sequence[NodeId]) -> list[str]:
    members, settings = members_of(node.cluster_map), node.cluster_map.settings
    added = risks(members, {shard: after}, settings.replication, {shard: before})
    warnings = [f"after this move, {risk}" for risk in added]
    is_enforced = settings.zones_first and node.config.placement.moves_max
    if is_enforced and excess(after, failure_domains(members, settings.replication), settings.replication):
        warnings.append("the balancer will spread this shard again, because zones-first is on")
    return warnings
