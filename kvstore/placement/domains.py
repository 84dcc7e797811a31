"""Failure domains: the zones or machines whose loss a shard should survive."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from kvstore.placement.ring import Member
from kvstore.types import NodeId, machine_of

type Domains = Mapping[NodeId, str]
"""The failure domain of each node. An empty mapping restricts nothing."""


def failure_domains(members: Sequence[Member], replication: int) -> Domains:
    """Return the widest domains that can each be limited to a minority of a shard's replicas: the zones, or
    else the machines, or else none. The nodes without a zone form one zone."""
    for domains in ({each.node: each.zone for each in members}, {each.node: each.host for each in members}):
        if can_spread(members, domains, replication):
            return domains
    return {}


def can_spread(members: Sequence[Member], domains: Domains, replication: int) -> bool:
    """Whether the members that stay can hold a shard with only a minority in each domain. A unit that lies in
    two domains contradicts their labels, and then the answer is no."""
    units = units_of([each for each in members if not each.is_leaving], replication)
    pairs = {(unit, domains[node]) for node, unit in units.items()}
    sizes = Counter(domain for _, domain in pairs).values()
    room = sum(min(size, minority(replication)) for size in sizes)
    return room >= replication and len(pairs) == len({*units.values()})


def excess(nodes: Iterable[NodeId], domains: Domains, voter_count: int) -> int:
    """How many of `nodes` must leave their domain so that each has only a minority of `voter_count`."""
    held = Counter(domains[node] for node in nodes if node in domains)
    return sum(max(0, count - minority(voter_count)) for count in held.values())


def minority(voter_count: int) -> int:
    """The most voters that a shard can lose and still serve."""
    return (voter_count - 1) // 2


def units_of(members: Sequence[Member], replication: int) -> dict[NodeId, str]:
    """Return each node's *unit*, which holds at most one replica of a shard: its host if `host_rule_binds`,
    and else the node together with its extra nodes."""
    is_host_bound = host_rule_binds(members, replication)
    return {each.node: each.host if is_host_bound else machine_of(each.node) for each in members}


def host_rule_binds(members: Sequence[Member], replication: int) -> bool:
    """Whether there are enough machines to put each replica of a shard on a different one."""
    return len({member.host for member in members}) >= replication
