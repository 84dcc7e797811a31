"""Checks of a cluster *at rest*: one that has had no requests and no faults for a while."""

from collections import Counter
from collections.abc import Iterator, Mapping
from math import ceil

from kvstore.node.meta.cluster_map import MEMBER, ClusterMap
from kvstore.node.replication.replica import Replica
from kvstore.placement import Member, Placement, plan_placement
from kvstore.placement.domains import failure_domains
from kvstore.placement.planner import LOAD_FACTOR_MAX
from kvstore.placement.shares import fair_shares
from kvstore.types import NodeId, ShardId, node_of
from tests.sim.world.cluster import SimCluster


def desired_nodes_of(cluster: SimCluster) -> Placement:
    """The desired nodes of each shard (at first its founders), according to the newest cluster map."""
    processes = cluster.processes.values()
    newest = max(processes, key=lambda each: each.node.cluster_map.revision, default=None)
    return {} if newest is None else dict(newest.node.router.desired_nodes)


def unrest(cluster: SimCluster) -> list[str]:
    """Describe each way in which the cluster is not at rest."""
    if len(cluster.processes) < len(cluster.machines):
        return [f"{', '.join(sorted(cluster.machines.keys() - cluster.processes.keys()))} do not run"]
    cluster_map = max(
        (each.node.cluster_map for each in cluster.processes.values()), key=lambda each: each.revision
    )
    desired = desired_nodes_of(cluster)
    leaders: dict[ShardId, NodeId] = {}
    complaints = [*_of_plan(cluster, cluster_map, desired)]
    for shard, nodes in sorted(desired.items()):
        leader = cluster.leader_of(shard)
        if leader is None:
            complaints.append(f"shard {shard} has no leader")
        else:
            leaders[shard] = leader.name
            complaints += _of_shard(cluster, shard, nodes, leader.node.host.replicas[shard])
    if any(each.node.control.balancer.steering.penalized for each in cluster.processes.values()):
        leaders.clear()  # uneven on purpose
    return complaints or [*_of_shares(_members(cluster_map), cluster_map, desired, leaders)]


def _members(cluster_map: ClusterMap) -> tuple[Member, ...]:
    return tuple(
        Member(node, record.host, record.zone, record.weight, record.state != MEMBER)
        for node, record in sorted(cluster_map.nodes.items())
        if node in cluster_map.running()
    )


def _of_plan(cluster: SimCluster, cluster_map: ClusterMap, desired: Placement) -> Iterator[str]:
    """Check that the desired placement matches the planner's, and that the members are the running nodes."""
    members = _members(cluster_map)
    running = {member.node for member in members if not member.is_leaving}
    if running != cluster.machines.keys():
        yield f"members are {sorted(running)}, and {sorted(cluster.machines)} run"
    settings = cluster_map.settings
    plan = plan_placement(
        cluster.shard_map,
        members,
        replication=settings.replication,
        virtual_nodes=settings.virtual_nodes,
        zones_first=settings.zones_first,
        current=desired,
        movable={each for each in desired if cluster_map.is_placed_automatically(each, cluster.shard_map)},
    )
    for shard, nodes in sorted(plan.items()):
        if shard not in desired:
            yield f"shard {shard} has just been split off, and a node does not know it yet"
        elif {*nodes} != {*desired[shard]}:
            yield f"shard {shard} is desired on {sorted(desired[shard])} and planned on {sorted(nodes)}"


def _of_shard(
    cluster: SimCluster, shard: ShardId, desired: tuple[NodeId, ...], leader: Replica
) -> Iterator[str]:
    """Check that exactly the desired nodes have a replica, each a voter that has caught up with the
    leader."""
    configuration = leader.core.configuration
    voters = sorted(map(node_of, configuration.voters))
    if configuration.is_joint or configuration.learners or voters != sorted(desired):
        yield f"shard {shard} should be on {sorted(desired)}: {configuration}"
    for name, process in sorted(cluster.processes.items()):
        replica = process.node.host.replicas.get(shard)
        if shard in process.node.host.damaged:
            yield f"{name} holds a damaged replica of shard {shard}"
        elif (replica is not None) != (name in desired):
            yield f"{name} {'still holds' if replica else 'lacks'} a replica of shard {shard}"
        elif replica is not None and _match(leader, replica) < leader.core.commit:
            yield f"{replica.me} of shard {shard} is behind, or no member any more"


def _match(leader: Replica, replica: Replica) -> int:
    progress = leader.core.progress.get(replica.me)
    return -1 if progress is None else progress.match


def _of_shares(
    members: tuple[Member, ...],
    cluster_map: ClusterMap,
    desired: Placement,
    leaders: Mapping[ShardId, NodeId],
) -> Iterator[str]:
    """Check that no node exceeds its share of replicas or leaders by more than a quarter, or by one."""
    settings = cluster_map.settings
    replication = min(settings.replication, len(members))
    domains = failure_domains(members, settings.replication) if settings.zones_first else {}
    shares = fair_shares(members, len(desired), replication, domains)
    held, led = Counter(node for nodes in desired.values() for node in nodes), Counter(leaders.values())
    for node, share in shares.items():
        for what, count, due in (("holds", held[node], share), ("leads", led[node], share / replication)):
            if count > max(ceil(due * LOAD_FACTOR_MAX), ceil(due) + 1):
                yield f"{node} {what} {count} shards, and its share is {float(due):.1f}"
