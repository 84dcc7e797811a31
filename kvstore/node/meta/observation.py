"""Turns the cluster map and the status reports of the nodes into the input of `kvstore.placement`."""

from collections.abc import Collection, Mapping

from kvstore.node.meta.cluster_map import DEAD, DRAINING, MEMBER, ClusterMap
from kvstore.node.replication.routing.router import Router
from kvstore.placement import Member, scores
from kvstore.placement.balancer import Observation, ObservedShard
from kvstore.types import META_SHARD, NodeId, ReplicaId, ShardId, node_of
from kvstore.wire.peer import LedShard, StatusReply


def living_shards(router: Router) -> tuple[ShardId, ...]:
    """Return the shards that are not sealed, including the meta shard. The answer is outdated by a split."""
    return (*router.shard_map.shards, META_SHARD)


def observe(
    cluster_map: ClusterMap,
    router: Router,
    led: Mapping[ShardId, LedShard],
    statuses: Mapping[NodeId, StatusReply],
    silent: Collection[NodeId] = (),
    to_replace: Collection[NodeId] = (),
) -> Observation:
    """Describe the living shards of the router's present map. The members in `to_replace` count as
    leaving."""
    shards = living_shards(router)
    hosted = {node: frozenset(status.hosted or ()) for node, status in statuses.items()}
    sizes = {(node, shard): size for node, status in statuses.items() for shard, size in status.sizes}
    lagging = {node for node, status in statuses.items() if "caught_up" in dict(status.troubles)}

    def group(each: LedShard) -> ObservedShard:
        leader = node_of(each.leader)
        live = [node_of(v) for v in each.voters if (each.shard, v) in hosted.get(node_of(v), ())]
        vitals = statuses[leader].vitals
        unfit = {node for node in live if node in lagging or each.shard in statuses[node].damaged_tablets}
        return ObservedShard(
            leader,
            tuple(dict.fromkeys(map(node_of, each.voters))),
            tuple(map(node_of, each.learners)),
            frozenset(live),
            frozenset(node for node in live if each.shard in statuses[node].ready_to_seal),
            sizes.get((leader, each.shard), 0),
            frozenset(unfit).union(vitals.unlinked if vitals else ()),
        )

    vitals = {node: each.vitals for node, each in statuses.items() if each.vitals}
    return Observation(
        members_of(cluster_map, to_replace),
        frozenset(silent),
        {shard: router.desired_nodes.get(shard, ()) for shard in shards},
        {shard: group(led[shard]) for shard in shards if shard in led},
        frozenset(node for node, status in statuses.items() if "disk_space" in dict(status.troubles)),
        frozenset(nodes[0] for kind, nodes in scores.symptoms(vitals, {*vitals}) if kind == scores.SLOW_DISK),
    )


def members_of(cluster_map: ClusterMap, leaving: Collection[NodeId] = ()) -> tuple[Member, ...]:
    return tuple(
        Member(node, record.host, record.zone, record.weight, record.state != MEMBER or node in leaving)
        for node in cluster_map.present()
        if (record := cluster_map.effective(node)).state in (MEMBER, DRAINING, DEAD)
    )


def lost_voters(led: LedShard, statuses: Mapping[NodeId, StatusReply]) -> list[ReplicaId]:
    """Return the voters whose node answers but reports that the replica is not in service."""
    return [
        voter
        for voter in led.voters
        if (status := statuses.get(node_of(voter))) is not None
        and status.hosted is not None
        and (led.shard, voter) not in status.hosted
    ]
