"""Derives the next replica moves and leadership transfers from the plan (`planner.plan_placement`).

A step replaces, adds or drops one of a shard's desired nodes. The shard's leader carries the step out, and
the shard gets no further step until its members match the desired nodes. These are pure functions of one
observation, so any node can continue where another has stopped.
"""

from collections import Counter
from collections.abc import Collection, Container, Iterator, Mapping, Sequence, Set
from fractions import Fraction
from functools import partial

import msgspec

from kvstore.placement.domains import Domains, excess, failure_domains
from kvstore.placement.planner import Placement
from kvstore.placement.ring import Member
from kvstore.types import META_SHARD, NodeId, ShardId, is_extra, machine_of

LEADERS_FACTOR_MAX = Fraction(6, 5)
"""A node gives up leaderships when it leads more than this multiple of its share of the shards."""


class ObservedShard(msgspec.Struct, frozen=True):
    """The observed members of a shard that has a leader."""

    leader: NodeId
    voters: tuple[NodeId, ...]
    """The nodes with a voter. During a membership change these are both the old and the new voters."""
    learners: tuple[NodeId, ...]
    live: frozenset[NodeId]
    """The voters whose node answers and whose replica is neither missing nor quarantined."""
    ready: frozenset[NodeId] = frozenset()
    """The live voters that have copied their replica for a split."""
    byte_count: int = 0
    """The size of the leader's tablet."""
    unfit: frozenset[NodeId] = frozenset()
    """The live voters that cannot take over the leadership now."""

    @property
    def lost(self) -> list[NodeId]:
        """The voters that are not live, sorted."""
        return sorted({*self.voters} - self.live)


class Observation(msgspec.Struct, frozen=True):
    """The state of the cluster as observed at one moment."""

    members: tuple[Member, ...]
    silent: frozenset[NodeId]
    """Nodes that do not answer. No replica or leadership is moved to them."""
    desired: Mapping[ShardId, tuple[NodeId, ...]]
    """The desired nodes of each shard, including the meta shard."""
    groups: Mapping[ShardId, ObservedShard]
    full: frozenset[NodeId] = frozenset()
    """Nodes whose disk is nearly full. They get no leaderships, and replicas only for repairs."""
    slow: frozenset[NodeId] = frozenset()
    """Nodes whose disk is much slower than the others'."""


class BalancerSteps(msgspec.Struct, frozen=True):
    desired: dict[ShardId, tuple[NodeId, ...]]
    """The new desired nodes of the shards that take a step now."""
    under_way: int
    to_come: int
    """Moves that the plan still requires, not counting those under way."""
    waiting: tuple[str, ...]
    """Messages for operators that explain why moves are blocked."""


def starting_map(observed: Observation) -> Placement:
    """Return the placement to plan from: normally each shard's desired nodes.

    If a shard's step cannot finish, use its current voters instead. That cancels the step."""
    staying_nodes = _staying(observed)
    start = {}
    for shard, desired in sorted(observed.desired.items()):
        group = observed.groups.get(shard)
        start[shard] = desired
        if group is None:
            continue
        # Normally a move to a node that does not answer just waits for that node. But if one of the shard's
        # voters is leaving the cluster, waiting would delay its removal, so the move counts as stuck.
        targets = staying_nodes if staying_nodes.issuperset(group.voters) else staying_nodes - observed.silent
        if _is_stuck(desired, group, targets):
            staying = (node for node in desired if node in group.voters)
            start[shard] = *staying, *(voter for voter in group.voters if voter not in desired)
    return start


def _is_stuck(desired: Sequence[NodeId], group: ObservedShard, targets: Set[NodeId]) -> bool:
    """Whether the shard is moving to a node that is not among the `targets`, or is dropping a voter that
    has become necessary for a live majority."""
    if {*desired} < {*group.voters}:
        return 2 * len(group.live.intersection(desired)) <= len(desired)
    return not targets >= {*desired} - {*group.voters}


def next_steps(
    observed: Observation,
    plan: Placement,
    *,
    replication: int,
    moves_max: int,
    held: Container[ShardId] = (),
    zones_first: bool = False,
) -> BalancerSteps:
    """Choose the replicas to move, add or drop now. Repairs go first, and among them the shards with the
    fewest live voters. A *repair* takes a replica off a leaving node or changes the number of replicas; any
    other move only improves the spread or the balance. The shards in `held` get only repairs.

    With `zones_first`, the shards that depend on one failure domain come next. A step that would make a shard
    depend on one waits, unless it replaces a voter that is lost for good."""
    domains = failure_domains(observed.members, replication) if zones_first else {}
    start, staying = starting_map(observed), _staying(observed)
    hosts = {each.node: each.host for each in observed.members}
    loads = Counter(node for nodes in plan.values() for node in nodes)
    under_way = to_come = 0
    waiting = [
        *_without_successor(observed.members, plan, replication),
        *_too_few(observed.members, plan, replication),
    ]
    ready: list[tuple[bool, int, int, ShardId, tuple[NodeId, ...]]] = []
    for shard, desired in start.items():
        group, name, planned = observed.groups.get(shard), shard_name(shard), plan[shard]
        is_repair = len(desired) != len(planned) or not staying.union(planned).issuperset(desired)
        coming = [node for node in planned if node not in desired and (is_repair or shard not in held)]
        surplus = max(0, len(desired) - len(planned))
        to_come += len(coming) + surplus
        changed = None
        if group is None:
            if coming or surplus:
                waiting.append(f"{name} has no leader")
            continue
        if {*desired} < {*group.voters} <= staying and len(group.voters) <= len(planned):
            # The replication was raised again before this shard dropped its voter.
            changed = *desired, *(voter for voter in group.voters if voter not in desired)
        elif desired == observed.desired[shard] and _is_moving(desired, group):
            absent = sorted(observed.silent.intersection(desired).difference(group.voters))
            if absent and surplus:
                changed = tuple(node for node in desired if node != absent[0])
            elif absent:
                waiting.append(f"{name} cannot move to {', '.join(absent)}, which does not answer")
            else:
                under_way += 1
        elif surplus:
            changed = _without_one(desired, planned, group, staying, observed.slow, domains)
        elif coming:
            leaving = [node for node in desired if node not in planned]
            sources = [node for node in leaving if node in group.lost]
            is_short = len(desired) < len(planned)
            guarded = domains if staying.issuperset(sources) else {}
            lacks_replica = group.lost and not sources and not is_short
            if not sources and not is_short:
                sources = [node for node in leaving if node not in staying] or leaving
            options = partial(_exchanges, desired, sources, guarded, replication)
            able = [node for node in coming if node not in observed.silent and options([node])]
            if not able and not staying.issuperset(desired):
                substitutes = _substitutes(observed, staying.intersection(desired), coming[0], loads)
                able = [node for node in substitutes if options([node])][:1]
                loads.update(able)
            if lacks_replica:
                waiting.append(f"{name} lacks its replica on {', '.join(group.lost)}")
            elif not able:
                absent = [node for node in coming if node in observed.silent]
                waiting.append(f"{name} cannot move to {', '.join(absent)}, which does not answer")
            elif not is_repair and observed.full.issuperset(able):
                waiting.append(f"{name} cannot move to {', '.join(able)}, whose disk is nearly full")
            else:
                with_room = [node for node in able if node not in observed.full]
                with_room.sort(key=observed.slow.__contains__)
                changed = _best_spread(desired, options(with_room), hosts, domains)
                changed = changed or _best_spread(desired, options(able if is_repair else ()), hosts, domains)
                if changed is None:
                    blocked = ", ".join(node for node in coming if node not in with_room)
                    waiting.append(f"{name} cannot move to {blocked}, which does not answer or has no room")
        rank = len(group.live), -excess(desired, domains, replication)
        if changed is not None:
            ready.append((not is_repair, *rank, shard, _led_by(planned[0], changed)))
        elif desired != observed.desired[shard]:
            ready.append((False, *rank, shard, desired))
    chosen = sorted(ready)[: max(0, moves_max - under_way)]
    return BalancerSteps(
        {shard: desired for *_, shard, desired in chosen}, under_way, to_come, tuple(waiting)
    )


def next_transfer(
    observed: Observation, plan: Placement, pinned: Collection[ShardId]
) -> tuple[ShardId, NodeId] | None:
    """Return a shard whose leader leads too many shards, with the preferred leader to transfer it to. Each
    transfer gives one more shard its preferred leader, so leadership never moves in circles. `pinned` shards
    are skipped."""
    if len(plan.keys() - {META_SHARD}) == 1:
        # With one data shard, balancing gains nothing, and clients may have been placed near its leader.
        return None
    # If machines run a node on each of several cores, leave the nearly idle meta shard out of the counts.
    # Each node then leads very few shards, so one idle shard would make its leader look much busier than it
    # is.
    idle = {META_SHARD} if any(is_extra(member.node) for member in observed.members) else set()
    pinned = {*pinned, *idle}
    led = Counter(group.leader for shard, group in observed.groups.items() if shard not in idle)
    share = Counter(nodes[0] for shard, nodes in plan.items() if shard not in idle)
    if any(shard in pinned and group.leader != plan[shard][0] for shard, group in observed.groups.items()):
        # Do not transfer the meta shard either. The balancer runs on its leader, and a new leader would not
        # know which shards are pinned and would transfer them.
        pinned = {*pinned, META_SHARD}
    for shard, group in sorted(observed.groups.items()):
        preferred = plan[shard][0]
        if (
            led[group.leader] > share[group.leader] * LEADERS_FACTOR_MAX
            and preferred != group.leader
            and preferred in group.live - group.unfit
            and preferred not in observed.silent | observed.full
            and shard not in pinned
            and not is_moving(shard, observed)
        ):
            return shard, preferred
    return None


def is_moving(shard: ShardId, observed: Observation) -> bool:
    """Whether the shard's members differ from its desired nodes. The shard must have a leader."""
    return _is_moving(observed.desired[shard], observed.groups[shard])


def _is_moving(desired: Sequence[NodeId], group: ObservedShard) -> bool:
    return bool(group.learners) or {*group.voters} != {*desired}


def _substitutes(
    observed: Observation, kept: Set[NodeId], planned: NodeId, loads: Counter[NodeId]
) -> list[NodeId]:
    """Return the nodes that could take the replica meant for `planned`, a node that does not answer, the best
    first. `kept` has the nodes of the shard's other replicas. A substitute may share a host with one of those
    only if `planned` does too."""
    holders = [each for each in observed.members if each.node in kept]
    hosts, zones = {each.host for each in holders}, Counter(each.zone for each in holders)
    may_share_host = any(each.node == planned and each.host in hosts for each in observed.members)
    options = [
        (
            each.node in observed.full,
            each.host in hosts,
            zones[each.zone],
            loads[each.node] / each.weight,
            each.node,
        )
        for each in observed.members
        if not each.is_leaving
        and each.node not in observed.silent
        and machine_of(each.node) not in map(machine_of, kept)
        and (may_share_host or each.host not in hosts)
    ]
    return [node for *_, node in sorted(options)]


def _exchanges(
    desired: tuple[NodeId, ...],
    sources: Sequence[NodeId],
    domains: Domains,
    replication: int,
    targets: Sequence[NodeId],
) -> list[tuple[NodeId, ...]]:
    """Return the ways to replace one of `sources` by one of `targets` that overfill no domain further. If
    `sources` is empty, a target is added."""
    options = [
        tuple(target if node == source else node for node in desired)
        for source in sources
        for target in targets
    ]
    options = options or [(*desired, target) for target in targets]
    before = excess(desired, domains, replication)
    return [each for each in options if excess(each, domains, replication) <= before]


def _best_spread(
    desired: tuple[NodeId, ...],
    options: Sequence[tuple[NodeId, ...]],
    hosts: Mapping[NodeId, str],
    domains: Domains,
) -> tuple[NodeId, ...] | None:
    """Choose the option that is spread best over domains, and then over machines. Returns None if each would
    put two replicas on the cores of one machine."""
    return max(
        (each for each in options if _doubled_count(each) <= _doubled_count(desired)),
        key=lambda each: (-excess(each, domains, len(each)), len({hosts.get(node, node) for node in each})),
        default=None,
    )


def _doubled_count(nodes: Sequence[NodeId]) -> int:
    return len(nodes) - len({*map(machine_of, nodes)})


def _without_one(
    desired: tuple[NodeId, ...],
    planned: Sequence[NodeId],
    group: ObservedShard,
    staying: Set[NodeId],
    slow: Set[NodeId],
    domains: Domains,
) -> tuple[NodeId, ...]:
    """Drop one node. A voter that is not live goes first, even if the plan keeps it: otherwise the remaining
    voters could lack a live majority. One in an overfilled domain is next, and then a slow one, or every
    write might have to wait for it."""
    dropped = min(
        desired,
        key=lambda node: (
            node in group.live,
            excess({*desired} - {node}, domains, len(desired) - 1),
            node not in slow,
            node in planned,
            node in staying,
            node == group.leader,
        ),
    )
    return tuple(node for node in desired if node != dropped)


def _staying(observed: Observation) -> frozenset[NodeId]:
    return frozenset(member.node for member in observed.members if not member.is_leaving)


def _led_by(leader: NodeId, desired: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
    return tuple(sorted(desired, key=lambda node: node != leader))


def _without_successor(members: Sequence[Member], plan: Placement, replication: int) -> Iterator[str]:
    staying = sorted({machine_of(member.node) for member in members if not member.is_leaving})
    for member in members:
        kept = sum(member.node in nodes for nodes in plan.values()) if member.is_leaving else 0
        if kept:
            yield (
                f"{member.node} keeps {kept} replicas: {replication} of each shard need {replication} other "
                f"nodes, and there are {len(staying)} ({', '.join(staying)}): add a node"
            )


def _too_few(members: Sequence[Member], plan: Placement, replication: int) -> Iterator[str]:
    """Report shards with fewer replicas than `replication`, as happens after `kvctl cluster recover`."""
    short = sum(len(nodes) < replication for nodes in plan.values())
    if short:
        nodes = ", ".join(sorted({machine_of(member.node) for member in members}))
        yield f"{short} shards have fewer than {replication} replicas, with only {nodes} left: add a node"


def shard_name(shard: ShardId) -> str:
    return "the meta shard" if shard == META_SHARD else f"shard {shard}"
