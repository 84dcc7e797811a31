"""Wherever the layout allows it, a shard survives the loss of any zone. This is judged by the real voters,
and without the planner's code."""

from collections import Counter

from kvstore.node.meta.cluster_map import MEMBER
from kvstore.types import META_SHARD, node_of
from tests.sim.world.cluster import SimCluster


def exposed_shards(cluster: SimCluster) -> list[str]:
    """Describe the shards that need a zone although they could do without. Those that an operator has moved
    are exempt."""
    maps = (each.node.cluster_map for each in cluster.processes.values())
    cluster_map, shard_map = max(maps, key=lambda each: each.revision), cluster.shard_map
    nodes, found = cluster_map.nodes, []
    places = {(each.zone, each.host) for each in nodes.values() if each.state == MEMBER}
    host_counts = Counter(zone for zone, _ in places)
    for shard in (*shard_map.shards, META_SHARD):
        if (leader := cluster.leader_of(shard)) and cluster_map.is_placed_automatically(shard, shard_map):
            voters = leader.node.host.replicas[shard].core.configuration.voters
            spare_count = (len(voters) - 1) // 2
            if sum(min(count, spare_count) for count in host_counts.values()) >= len(voters):
                [(zone, count)] = Counter(nodes[node_of(each)].zone for each in voters).most_common(1)
                if count > spare_count:
                    found.append(f"shard {shard} on {', '.join(voters)} would not survive the zone {zone}")
    return found
