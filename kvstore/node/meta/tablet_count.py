"""Estimates how many tablets a node will have open, so that its process can divide its limit on open files
among them."""

import math

from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.replication.host import Host
from kvstore.placement import Member, ShardMap
from kvstore.placement.domains import failure_domains
from kvstore.placement.planner import LOAD_FACTOR_MAX
from kvstore.placement.shares import fair_shares
from kvstore.wal import Recovered


def tablets_max(host: Host, cluster_map: ClusterMap, shard_map: ShardMap, recovered: Recovered) -> int:
    """The most replica databases that this node is expected to have open with the present shards. Once
    the node hosts its replicas, this includes the halves of those that it should copy for a split."""
    splits, settings = cluster_map.splits, cluster_map.settings
    shard_count = shard_map.count + 1 + max(0, shard_map.sealed - splits.retired_below)
    records = {node: cluster_map.effective(node) for node in cluster_map.present()}
    members = [Member(node, each.host, each.zone, each.weight) for node, each in records.items()]
    domains = failure_domains(members, settings.replication) if settings.zones_first else {}
    shares = fair_shares(members, shard_count, settings.replication, domains)
    planned = min(shard_count, math.ceil(shares.get(host.me, 0) * LOAD_FACTOR_MAX))
    logged = sum(not each.destroyed for each in recovered.replicas.values())
    copied = sum(shard_map.sealed <= shard < splits.copy_below for shard in host.replicas)
    hosted = sum(shard >= splits.retired_below for shard in host.replicas)
    return max(planned, logged, hosted) + 2 * copied
