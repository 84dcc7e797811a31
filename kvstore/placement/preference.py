"""Chooses the leaders of shards whose voters are not equally fit to lead, because of penalties or zones."""

from collections import Counter
from collections.abc import Collection, Container, Iterator
from typing import NamedTuple

from kvstore.placement.balancer import Observation, ObservedShard
from kvstore.placement.scores import BAD_LINK, FAR, FLAPPING, SLOW_DISK, Symptom
from kvstore.types import META_SHARD, NodeId, ShardId


class Rank(NamedTuple):
    """A voter's drawbacks as a leader, the gravest first. The voter with the lowest rank should lead."""

    is_flapping: bool
    has_slow_disk: bool
    bad_link_count: int
    is_outside_zones: bool
    is_far: bool


def ranks(group: ObservedShard, found: Container[Symptom], in_zones: Container[NodeId]) -> dict[NodeId, Rank]:
    live = sorted({*group.live, group.leader})

    def having(kind: str) -> Collection[NodeId]:
        """Return the voters with this symptom. If half of the voters or more have it, return none: every
        majority then includes an affected voter, so moving the leader would not speed up commits."""
        nodes = [node for node in live if Symptom(kind, (node,)) in found]
        return nodes if 2 * len(nodes) < len(group.voters) else ()

    flapping, slow, far = having(FLAPPING), having(SLOW_DISK), having(FAR)
    return {
        node: Rank(
            node in flapping,
            node in slow,
            sum(Symptom(BAD_LINK, tuple(sorted((node, other)))) in found for other in live),
            node not in in_zones,
            node in far,
        )
        for node in live
    }


def unequal_shards(
    observed: Observation, found: Collection[Symptom], in_zones: Container[NodeId]
) -> set[ShardId]:
    """Return the shards in which some voters are more fit to lead than others (see `Rank`). For these shards
    the balancer ignores the leader that the placement plan prefers."""
    marked = {node for each in found for node in each.nodes}
    marked |= {member.node for member in observed.members if member.node not in in_zones}
    return {
        shard
        for shard, group in observed.groups.items()
        if not marked.isdisjoint(group.voters) and len({*ranks(group, found, in_zones).values()}) > 1
    }


def transfers(
    observed: Observation,
    penalized: Collection[Symptom],
    suspected: Collection[Symptom],
    in_zones: Container[NodeId],
    pinned: Container[ShardId],
) -> Iterator[tuple[ShardId, NodeId]]:
    """Yield (shard, new leader) for each leadership that should move, with the meta shard last.

    A leadership moves to a voter with a better rank. Unless the shard is `pinned`, it also moves between
    voters of equal rank, to spread the leaders by the nodes' weights. A symptom that is only `suspected` does
    not count against the present leader, but does count against a possible successor."""
    weights = {member.node: member.weight for member in observed.members if not member.is_leaving}
    led = Counter(group.leader for shard, group in observed.groups.items() if shard != META_SHARD)
    doubts = {*penalized, *suspected}
    for shard in sorted(unequal_shards(observed, penalized, in_zones)):
        group = observed.groups[shard]
        able = group.live.intersection(observed.desired[shard], weights) - observed.full - group.unfit
        sure, feared = ranks(group, penalized, in_zones), ranks(group, doubts, in_zones)
        options = [(max(sure[node], feared[node]), (led[node] + 1) / weights[node], node) for node in able]
        if not options:
            continue
        rank, load, target = min(options)
        may_spread = rank == sure[group.leader] and shard != META_SHARD and shard not in pinned
        is_more_even = group.leader in weights and load < led[group.leader] / weights[group.leader]
        if rank < sure[group.leader] or (may_spread and is_more_even):
            led.update({group.leader: -1, target: 1})
            yield shard, target
