"""Computes how many replicas each node should hold, in exact fractions so that all nodes agree."""

from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import TypeVar

from kvstore.core.placement.ring import Member
from kvstore.types import NodeId, machine_of

Owner = TypeVar("Owner", str, NodeId)


def fair_shares(members: Sequence[Member], shard_count: int, replication: int) -> dict[NodeId, Fraction]:
    """Divide `shard_count x replication` replicas among the nodes by weight. A node and its extra nodes get
    at most one replica per shard, and so does a host if `host_rule_binds`. The excess goes to the others."""
    total = Fraction(shard_count * replication)
    limit = Fraction(shard_count)
    weights = {member.node: Fraction(member.weight) for member in members}
    is_host_bound = host_rule_binds(members, replication)
    shares: dict[NodeId, Fraction] = {}
    hosts: dict[str, dict[NodeId, Fraction]] = {}
    for member in members:
        apart = member.host if is_host_bound else machine_of(member.node)
        hosts.setdefault(apart, {})[member.node] = weights[member.node]
    by_host = _split(total, {host: sum(nodes.values(), Fraction(0)) for host, nodes in hosts.items()}, limit)
    for host, share in by_host.items():
        shares |= _split(share, hosts[host], limit)
    return shares


def host_rule_binds(members: Sequence[Member], replication: int) -> bool:
    """Whether there are enough machines to put each replica of a shard on a different one."""
    return len({member.host for member in members}) >= replication


def _split(total: Fraction, weights: Mapping[Owner, Fraction], limit: Fraction) -> dict[Owner, Fraction]:
    shares: dict[Owner, Fraction] = {}
    open_ = dict(weights)
    while open_:
        per_weight = (total - sum(shares.values())) / sum(open_.values())
        full = [owner for owner, weight in open_.items() if weight * per_weight >= limit]
        if not full:
            return shares | {owner: weight * per_weight for owner, weight in open_.items()}
        for owner in full:
            shares[owner] = limit
            del open_[owner]
    return shares
