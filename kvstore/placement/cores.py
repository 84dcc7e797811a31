"""Chooses a core for each replica that the planner has placed on a machine. A machine runs one node for each
core.

The busiest core limits a machine's speed, so there is no slack here: the numbers of data replicas on the
cores of a machine differ by at most one. The meta shard is nearly idle, and does not count.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from math import ceil, floor

from msgspec.structs import replace

from kvstore.placement.leaders import spread_leaders
from kvstore.placement.paths import Move
from kvstore.placement.ring import Member
from kvstore.types import META_SHARD, NodeId, ShardId, machine_of

type Holders = Mapping[ShardId, Sequence[NodeId]]


class Machines:
    def __init__(self, members: Sequence[Member], current: Holders) -> None:
        known = {member.node for member in members}
        self._current = {shard: [each for each in nodes if each in known] for shard, nodes in current.items()}
        staying = {machine_of(member.node) for member in members if not member.is_leaving}
        self._cores: dict[NodeId, list[Member]] = {}
        """For each machine, its nodes that are not leaving, or all its nodes if all are leaving."""
        for member in sorted(members, key=lambda each: each.node):
            if not member.is_leaving or machine_of(member.node) not in staying:
                self._cores.setdefault(machine_of(member.node), []).append(member)

    def members(self) -> list[Member]:
        """Return each machine as one member, with the weight of its cores together."""
        return [
            replace(cores[0], node=machine, weight=sum(core.weight for core in cores))
            for machine, cores in self._cores.items()
        ]

    def current(self) -> Holders:
        """Return the machines that hold each shard now."""
        return {shard: [*dict.fromkeys(map(machine_of, nodes))] for shard, nodes in self._current.items()}

    def on_cores(self, plan: Holders) -> dict[ShardId, tuple[NodeId, ...]]:
        """Replace each machine in `plan` by one of its nodes, and put the preferred leaders first."""
        chosen = {
            machine: self._choose_cores(cores, [shard for shard in plan if machine in plan[shard]])
            for machine, cores in self._cores.items()
        }
        holders = {shard: sorted(chosen[machine][shard] for machine in plan[shard]) for shard in plan}
        candidates = {
            shard: [node for node in nodes if not self._cores[machine_of(node)][0].is_leaving]
            for shard, nodes in holders.items()
        }
        firsts = {shard: nodes[0] for shard, nodes in self._current.items() if nodes}
        leaders = spread_leaders({META_SHARD: candidates.pop(META_SHARD)}, firsts)
        leaders |= _Leaders(candidates, spread_leaders(candidates, firsts)).spread_over_machines()
        return {
            shard: (leaders[shard], *(node for node in nodes if node != leaders[shard]))
            for shard, nodes in holders.items()
        }

    def _choose_cores(self, cores: Sequence[Member], shards: Sequence[ShardId]) -> dict[ShardId, NodeId]:
        """Spread the shards of one machine over its cores, with the fewest moves."""
        held: dict[NodeId, list[ShardId]] = {core.node: [] for core in cores}
        chosen = {shard: node for shard in shards for node in self._current.get(shard, ()) if node in held}
        if cores[0].is_leaving:
            return chosen

        def load(node: NodeId) -> int:
            return len(held[node])

        for shard in sorted(shards, key=lambda each: each not in chosen):
            node = chosen.setdefault(shard, min(held, key=load))
            if shard != META_SHARD:
                held[node].append(shard)
        while load(fullest := max(held, key=load)) > load(emptiest := min(held, key=load)) + 1:
            shard = held[fullest].pop()
            held[emptiest].append(shard)
            chosen[shard] = emptiest
        return chosen


class _Leaders:
    """Gives each machine its fair share of leaders, while each node keeps the fair share that
    `spread_leaders` gave it. Balancing the nodes alone is not enough: a node's share is often less than one
    leader, and the nodes whose share is rounded up could all be on one machine."""

    def __init__(self, holders: Holders, leaders: Mapping[ShardId, NodeId]) -> None:
        self._holders = holders
        loads = Counter(node for nodes in holders.values() for node in nodes)
        self._share = {node: Fraction(load * len(holders), loads.total()) for node, load in loads.items()}
        self._led = {node: {shard for shard in leaders if leaders[shard] == node} for node in loads}
        self._cores: dict[NodeId, list[NodeId]] = {}
        for node in sorted(loads):
            self._cores.setdefault(machine_of(node), []).append(node)

    def spread_over_machines(self) -> dict[ShardId, NodeId]:
        for rounded in (ceil, floor):
            while chain := self._next_chain(rounded):
                for move in chain:
                    self._led[move.source].remove(move.shard)
                    self._led[move.target].add(move.shard)
        return {shard: node for node, shards in self._led.items() for shard in shards}

    def _next_chain(self, rounded: Callable[[Fraction], int]) -> list[Move]:
        """Find a chain of leadership transfers from a machine that leads more than its rounded share of
        shards to a machine that leads less. The search is breadth-first. A machine in the middle of the chain
        may gain a leadership on one core and give up a leadership on another core."""
        surplus = {
            machine: sum(len(self._led[node]) for node in cores)
            - rounded(sum((self._share[node] for node in cores), Fraction(0)))
            for machine, cores in self._cores.items()
        }
        queue = [node for machine in surplus if surplus[machine] > 0 for node in self._givers(machine)]
        chains: dict[NodeId, list[Move]] = {node: [] for node in queue}
        for node in queue:
            steps = {
                other: [Move(shard, node, other)]
                for shard in sorted(self._led[node])
                for other in self._holders[shard]
            }
            if len(self._led[node]) < self._share[node]:
                if surplus[machine_of(node)] < 0:
                    return chains[node]
                steps |= {giver: [] for giver in self._givers(machine_of(node))}
            for other, moves in steps.items():
                if other not in chains:
                    chains[other] = chains[node] + moves
                    queue.append(other)
        return []

    def _givers(self, machine: NodeId) -> list[NodeId]:
        return [node for node in self._cores[machine] if len(self._led[node]) > self._share[node]]
