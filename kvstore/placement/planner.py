"""Plans which nodes should hold which shard, as a pure function of the members and the current placement.

The rules, strongest first:

1. A node holds at most one replica of a shard.
2. So does a machine (`Member.host`), if there are at least `replication` machines. With `zones_first`, each
   failure domain (`domains.py`) also holds only a minority of a shard's replicas.
3. A node holds at most 1.25 times its fair share (by weight, rounded up) and at least its fair share rounded
   down. When an existing placement is changed, a node is filled up only if it is empty, or short by more than
   a quarter of its share and more than one replica.
4. Replicas move only if the rules above require it: a node added to n others receives about 1/(n+1) of the
   replicas, and nothing else moves.
5. A shard's replicas are in different zones, and on different machines where rule 2 does not apply.
6. Remaining ties are broken by the order of the nodes on the ring, starting at the shard's hash token.

If a shard has more replicas than `replication`, it keeps those that are spread best over machines and zones,
and among them those on the emptiest nodes. Shards count alike whatever the width of their ranges, because all
are equally wide again when a round of splits ends.

Last, the balancer has every node brought to its share, rounded up or down, by moves that keep rule 5 and
leave manual moves alone.

A move required by rules 1 to 3 also improves the spread over zones if it can, but rule 5 alone causes no
move. A leaving node gets no new replicas, and keeps a replica only if no other node can accept it.

A node and the extra nodes on its other cores count as one node in all these rules. `cores.py` then chooses
among them.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence, Set
from fractions import Fraction
from functools import partial
from math import ceil, floor

from sortedcontainers import SortedList

from kvstore.placement.cores import Machines
from kvstore.placement.domains import Domains, failure_domains, host_rule_binds, minority
from kvstore.placement.hashing import ShardMap
from kvstore.placement.leaders import spread_leaders
from kvstore.placement.paths import Move, shortest_chain
from kvstore.placement.ring import Member, Ring
from kvstore.placement.shares import fair_shares
from kvstore.placement.vacancies import FULL, Cost, Crowding, Site, Vacancies
from kvstore.types import META_SHARD, NodeId, ShardId, is_extra

LOAD_FACTOR_MAX = Fraction(5, 4)
type Placement = dict[ShardId, tuple[NodeId, ...]]


def plan_placement(
    shard_map: ShardMap,
    members: Sequence[Member],
    *,
    replication: int,
    virtual_nodes: int,
    current: Mapping[ShardId, Sequence[NodeId]] | None = None,
    movable: Set[ShardId] = frozenset(),
    zones_first: bool = False,
) -> Placement:
    """Return the nodes of every data shard and of the meta shard, each shard's preferred leader first.

    `current` is the placement to start from; its nodes that are not in `members` are dropped. With fewer
    members than `replication`, every member holds every shard. To even out small imbalances, only the shards
    in `movable` may be moved."""
    assert members, "a placement needs members"
    present = current or {}
    staying = [member for member in members if not member.is_leaving]
    leaving = {member.node for member in members if member.is_leaving}
    if not staying:
        return {shard: tuple(present.get(shard, ())) for shard in (*shard_map.shards, META_SHARD)}
    if any(is_extra(member.node) for member in members):
        machines = Machines(members, present)
        plan = partial(plan_placement, shard_map, replication=replication, virtual_nodes=virtual_nodes)
        return machines.on_cores(
            plan(machines.members(), current=machines.current(), movable=movable, zones_first=zones_first)
        )
    domains = failure_domains(staying, replication) if zones_first else {}
    draft = _Draft(shard_map, staying, replication, virtual_nodes, domains, is_change=bool(present))
    draft.keep(present)
    draft.fill()
    draft.redirect()
    draft.lift()
    draft.relieve()
    draft.even_out(movable)
    firsts = {shard: nodes[0] for shard, nodes in present.items() if nodes}
    leaders = spread_leaders(draft.holders, firsts)
    placement = {}
    for shard, nodes in draft.holders.items():
        kept = [node for node in present.get(shard, ()) if node in leaving][: replication - len(nodes)]
        placement[shard] = leaders[shard], *(node for node in nodes if node != leaders[shard]), *kept
    return placement


class _Draft:
    """A placement under construction. Every change preserves rules 1 and 2 of the module docstring."""

    def __init__(
        self,
        shard_map: ShardMap,
        members: Sequence[Member],
        replication: int,
        virtual_nodes: int,
        domains: Domains,
        *,
        is_change: bool,
    ) -> None:
        members = sorted(members, key=lambda each: each.node)
        self.count = min(replication, len(members))
        self.domains = domains
        is_host_bound = host_rule_binds(members, replication)
        self.sites = {
            each.node: Site(each.host, "", each.zone)
            if is_host_bound
            else Site(each.node, each.host, each.zone)
            for each in members
        }
        assert len(self.sites) == len(members), "node ids are unique"
        shards = (*shard_map.shards, META_SHARD)
        self.holders: dict[ShardId, list[NodeId]] = {shard: [] for shard in shards}
        self.held: dict[NodeId, set[ShardId]] = {node: set() for node in self.sites}
        share = fair_shares(members, len(shards), self.count, domains)
        self.share = {node: float(share[node]) for node in share}
        self.fewest = {node: floor(share[node]) for node in self.sites}
        self.usual = {node: ceil(share[node]) for node in self.sites}
        self.is_change = is_change
        self.most = {node: min(len(shards), ceil(share[node] * LOAD_FACTOR_MAX)) for node in self.sites}
        self.ring = Ring(members, virtual_nodes)
        self.start = {shard: shard_map.start_of(shard) for shard in shards}
        self.fresh: dict[NodeId, set[ShardId]] = {node: set() for node in self.sites}
        """The shards newly assigned to each node in this plan. Reassigning them costs no additional move."""
        self.crowds: dict[NodeId, set[tuple[str, str]]] = {}
        """For each node, caches the (host, zone) pairs to which none of its shards can move without becoming
        less evenly spread."""
        self.givers: SortedList[tuple[float, NodeId]] = SortedList()
        """The nodes that hold more than their minimum, the fullest first."""
        self.vacancies = Vacancies()
        for node, site in self.sites.items():
            self.vacancies.add(site, self._fill_level(node))

    def keep(self, present: Mapping[ShardId, Sequence[NodeId]]) -> None:
        """Keep the existing replicas that rules 1 and 2 allow. The shards that have too many choose last,
        when the load from the others is known."""
        staying = {
            shard: [node for node in present.get(shard, ()) if node in self.sites] for shard in self.holders
        }
        for shard, nodes in sorted(staying.items(), key=lambda each: len(each[1]) > self.count):
            while len(self.holders[shard]) < self.count:
                allowed = [node for node in nodes if self.allows(shard, node)]
                if not allowed:
                    break
                if len(nodes) > self.count:
                    allowed.sort(key=lambda node: (self._crowding(shard, node, None), self._fullness(node)))
                self._add(shard, allowed[0])

    def fill(self) -> None:
        """Assign the missing replicas of every shard. When changing a placement, save enough of these
        replicas for the nodes below their minimum; otherwise existing replicas would have to move there."""
        lacking = sum(self.count - len(nodes) for nodes in self.holders.values())
        below = sum(max(0, self.fewest[node] - len(held)) for node, held in self.held.items())
        spare = lacking - below if self.is_change else lacking
        for shard, nodes in self.holders.items():
            while len(nodes) < self.count:
                node = self._best_for(shard)
                if spare <= 0 and not self._is_short(node):
                    short = [each for each in self.sites if self._is_short(each) and self.allows(shard, each)]
                    node = min(short, key=lambda each: self._crowding(shard, each, None), default=node)
                spare -= not self._is_short(node)
                self._add(shard, node)
                if self.is_change:
                    self.fresh[node].add(shard)

    def redirect(self) -> None:
        """Give nodes below their minimum some of the replicas that `fill` has just placed elsewhere. Those
        replicas do not exist yet, so this costs no additional move."""
        for node in filter(self._is_short, self.sites):
            while self._is_short(node):
                givers = [each for each, shards in self.fresh.items() if shards and self._can_give(each)]
                if not self._pull(node, givers, self.fresh):
                    break

    def lift(self) -> None:
        """Move replicas to nodes below their minimum. This is how a new node receives its share. When a
        placement is changed, only nodes that are empty or far below their share are filled (rule 3)."""
        self.givers.update(self._as_giver(node) for node in self.sites if self._can_give(node))
        lifted = [node for node in self.sites if not self.is_change or self._is_far_below(node)]
        for node in sorted(lifted, key=lambda each: (self._fullness(each), each)):
            while self._is_short(node) and not self._take_from_fullest(node):
                if not self._pull(node, [giver for _, giver in self.givers], self.held):
                    break

    def relieve(self) -> None:
        """Move replicas away from nodes above their maximum, as far as rules 1 and 2 allow."""
        for node in self.sites:
            while len(self.held[node]) > self.most[node]:
                below_usual = {each for each in self.held if len(self.held[each]) < self.usual[each]}
                below_most = {each for each in self.held if len(self.held[each]) < self.most[each]}
                if not (self._shift(node, below_usual) or self._shift(node, below_most)):
                    break

    def even_out(self, movable: Set[ShardId]) -> None:
        """Move replicas from nodes that hold more than their rounded share to nodes that hold less. A node
        gives up replicas only if all its shards are `movable`. Otherwise an operator may have moved a shard
        there by hand, and the planner must not undo or offset that choice."""
        if not movable:
            return
        givers = {node for node, held in self.held.items() if held <= movable}
        for bound in (self.fewest, self.usual):
            for target in sorted(self.sites, key=self._fullness):
                while len(self.held[target]) < bound[target]:
                    offers = (
                        Move(shard, giver, target)
                        for _, giver in self.givers
                        if giver in givers
                        and len(self.held[giver]) > bound[giver]
                        and (shard := self._best_offer(giver, target, may_crowd=False)) is not None
                    )
                    if (move := next(offers, None)) is None:
                        break
                    self._move(move)

    def allows(self, shard: ShardId, node: NodeId, leaving: NodeId | None = None) -> bool:
        """Whether rules 1 and 2 let `node` hold the shard, once the node `leaving` no longer holds it."""
        apart, domains = self.sites[node].apart, self.domains
        in_domain = 0
        for each in self.holders[shard]:
            if each == node or (each != leaving and self.sites[each].apart == apart):
                return False
            if domains and each != leaving:
                in_domain += domains[each] == domains[node]
        return not in_domain or in_domain < minority(self.count)

    def _best_for(self, shard: ShardId) -> NodeId:
        """Return the node where a new replica costs least. The order on the ring breaks ties."""
        lowest = self.vacancies.lowest_cost([self.sites[node] for node in self.holders[shard]])
        best: tuple[Cost, NodeId] | None = None
        for node in self.ring.walk(self.start[shard]):
            if self.allows(shard, node):
                level = self._fill_level(node)
                cost = Cost(level == FULL, self._crowding(shard, node, None), level)
                if best is None or cost < best[0]:
                    best = cost, node
                if cost <= lowest:
                    break
        assert best is not None, "rules 1 and 2 apply only if they leave room for all replicas"
        return best[1]

    def _crowding(self, shard: ShardId, node: NodeId, leaving: NodeId | None) -> Crowding:
        me = self.sites[node]
        on_host = in_zone = 0
        for each in self.holders[shard]:
            if each not in (node, leaving):
                other = self.sites[each]
                on_host += other.host == me.host
                in_zone += other.zone == me.zone
        return on_host, in_zone

    def _does_crowd(self, shard: ShardId, source: NodeId, target: NodeId) -> bool:
        return self._crowding(shard, target, source) > self._crowding(shard, source, None)

    def _take_from_fullest(self, target: NodeId) -> bool:
        """Move replicas directly to `target`, preferring moves that keep shards well spread.

        Returns whether `target` has reached its minimum."""
        for may_crowd in (False, True):
            at = 0
            while at < len(self.givers) and self._is_short(target):
                giver = self.givers[at][1]
                shard = self._best_offer(giver, target, may_crowd=may_crowd)
                if shard is None:
                    at += 1
                else:
                    self._move(Move(shard, giver, target))
        return not self._is_short(target)

    def _best_offer(self, giver: NodeId, target: NodeId, *, may_crowd: bool) -> ShardId | None:
        """Choose the shard to move from `giver` to `target`: the one with the fewest other replicas on the
        target's machine and in its zone. Ring order breaks ties."""
        shards: Collection[ShardId] = self.held[giver]
        if not may_crowd:
            site, crowds = self.sites[target], self.crowds.setdefault(giver, set())
            if (site.host, site.zone) in crowds:
                return None
            shards = [shard for shard in shards if not self._does_crowd(shard, giver, target)]
            if not shards:
                crowds.add((site.host, site.zone))
        offers = [
            (self._crowding(shard, target, giver), shard)
            for shard in shards
            if self.allows(shard, target, giver)
        ]
        least = min(offers, default=None)
        if least is None:
            return None
        equal = [shard for crowding, shard in offers if crowding == least[0]]
        return min(equal, key=lambda shard: (self.ring.rank(self.start[shard], target), shard))

    def _pull(self, target: NodeId, givers: list[NodeId], movable: Mapping[NodeId, set[ShardId]]) -> bool:
        """Shift a replica to `target` from the first of `givers` that has a chain of moves. A search that
        fails is slow, so none begins outside a domain that no replica can enter."""
        if self.domains:
            inside = {node for node, domain in self.domains.items() if domain == self.domains[target]}
            outside = (shard for node, shards in movable.items() if node not in inside for shard in shards)
            if all(len(inside.intersection(self.holders[each])) >= minority(self.count) for each in outside):
                givers = [each for each in givers if each in inside]
        return any(self._shift(giver, {target}, movable) for giver in givers)

    def _shift(
        self, source: NodeId, goals: set[NodeId], movable: Mapping[NodeId, Collection[ShardId]] | None = None
    ) -> bool:
        """Give `source` one replica less and some node in `goals` one more, by a chain of moves if necessary.
        `movable` restricts which shards may leave each node."""
        for may_crowd in (False, True):
            steps = partial(self._steps_from, movable=movable or self.held, may_crowd=may_crowd)
            chain = shortest_chain(source, goals.__contains__, steps)
            if chain is not None:
                for move in chain:
                    self._move(move)
                return True
        return False

    def _steps_from(
        self,
        node: NodeId,
        reached: Collection[NodeId],
        *,
        movable: Mapping[NodeId, Collection[ShardId]],
        may_crowd: bool,
    ) -> Iterator[tuple[ShardId, NodeId]]:
        for shard in sorted(movable[node]):
            for target in self.ring.sort(self.start[shard], self.sites.keys() - reached):
                if self.allows(shard, target, node) and (
                    may_crowd or not self._does_crowd(shard, node, target)
                ):
                    yield shard, target

    def _fullness(self, node: NodeId) -> float:
        return len(self.held[node]) / self.share[node]

    def _fill_level(self, node: NodeId) -> int:
        load = len(self.held[node])
        if load >= self.most[node]:
            return FULL
        return (load >= self.fewest[node]) + (load >= self.usual[node])

    def _is_short(self, node: NodeId) -> bool:
        return len(self.held[node]) < self.fewest[node]

    def _is_far_below(self, node: NodeId) -> bool:
        held, share = len(self.held[node]), self.share[node]
        return not held or held < share - max(share * float(LOAD_FACTOR_MAX - 1), 1)

    def _can_give(self, node: NodeId) -> bool:
        return len(self.held[node]) > self.fewest[node]

    def _as_giver(self, node: NodeId) -> tuple[float, NodeId]:
        return -self._fullness(node), node

    def _add(self, shard: ShardId, node: NodeId) -> None:
        self.holders[shard].append(node)
        self._count(shard, node, self.held[node].add)

    def _move(self, move: Move) -> None:
        assert self.allows(move.shard, move.target, move.source), "a chain keeps the rules at every step"
        nodes = self.holders[move.shard]
        for node in (*nodes, move.target):
            self.crowds.pop(node, None)
        nodes[nodes.index(move.source)] = move.target
        if move.shard in self.fresh[move.source]:
            self.fresh[move.source].discard(move.shard)
            self.fresh[move.target].add(move.shard)
        for node, change in (
            (move.source, self.held[move.source].discard),
            (move.target, self.held[move.target].add),
        ):
            self.givers.discard(self._as_giver(node))
            self._count(move.shard, node, change)
            if self._can_give(node):
                self.givers.add(self._as_giver(node))

    def _count(self, shard: ShardId, node: NodeId, change: Callable[[ShardId], None]) -> None:
        before = self._fill_level(node)
        change(shard)
        self.vacancies.move(self.sites[node], before, self._fill_level(node))
