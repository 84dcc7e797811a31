"""Computes how many replicas each node should hold, in exact fractions so that all nodes agree."""

from collections.abc import Mapping, Sequence
from fractions import Fraction

from kvstore.placement.domains import Domains, minority, units_of
from kvstore.placement.ring import Member
from kvstore.types import NodeId


def fair_shares(
    members: Sequence[Member], shard_count: int, replication: int, domains: Domains | None = None
) -> dict[NodeId, Fraction]:
    """Divide `shard_count x replication` replicas among the nodes by weight. A unit (`units_of`) gets at most
    one replica per shard, and each of the `domains` a minority. The excess goes to the others."""
    total, limit = Fraction(shard_count * replication), Fraction(shard_count)
    unit_of = units_of(members, replication)
    units: dict[str, dict[NodeId, Fraction]] = {}
    groups: dict[str, set[str]] = {}
    for member in members:
        units.setdefault(unit_of[member.node], {})[member.node] = Fraction(member.weight)
        if domains:
            groups.setdefault(domains[member.node], set()).add(unit_of[member.node])
    weights = {unit: sum(nodes.values(), Fraction(0)) for unit, nodes in units.items()}
    by_unit, group_limit = _split(total, weights, limit), limit * minority(replication)
    while over := [group for group in groups.values() if sum(by_unit[unit] for unit in group) > group_limit]:
        total -= group_limit
        by_unit |= _split(group_limit, {unit: weights.pop(unit) for unit in over[0]}, limit)
        by_unit |= _split(total, weights, limit)
    shares: dict[NodeId, Fraction] = {}
    for unit, share in by_unit.items():
        shares |= _split(share, units[unit], limit)
    return shares


def _split[Owner: (str, NodeId)](
    total: Fraction, weights: Mapping[Owner, Fraction], limit: Fraction
) -> dict[Owner, Fraction]:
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
