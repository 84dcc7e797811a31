"""With `zones_first`, no zone holds a majority of a shard wherever the layout allows that."""

from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial
from itertools import combinations
from random import Random
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.placement import Member, Placement, ShardMap, plan_placement
from kvstore.placement.balancer import BalancerSteps, Observation, ObservedShard, next_steps
from kvstore.placement.domains import failure_domains
from kvstore.placement.paths import shortest_chain
from kvstore.placement.shares import fair_shares
from kvstore.types import NodeId, machine_of


@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 300), marks=pytest.mark.slow)], ids=str)
def test_every_history_ends_safe_and_no_step_gives_up_safety(seeds: range) -> None:
    for seed in seeds:
        History(seed).run()


def test_the_switch_searches_for_no_moves_into_a_zone_without_room() -> None:
    members = [Member(NodeId(f"n{each}"), f"h{each}", "aabbc"[each % 5]) for each in range(50)]
    plan = partial(plan_placement, ShardMap(256), members, replication=3, virtual_nodes=64)
    before = plan()
    with patch("kvstore.placement.planner.shortest_chain", wraps=shortest_chain) as search:
        assert plan(current=before, zones_first=True) != before
    assert search.call_count < 10


class History:
    """Changes a cluster at random, also while it still moves, and carries out the balancer's steps."""

    def __init__(self, seed: int) -> None:
        self.seed, self.rng = seed, Random(seed)
        self.zones = self.rng.choice(("abc", "abc", "aabc", "abcd", "abcde", "a"))
        self.members: list[Member] = []
        for _ in range(self.rng.randint(3, 7)):
            self.add_node()
        self.shard_map, self.replication = ShardMap(self.rng.choice((1, 2, 4))), self.rng.choice((3, 3, 5))
        self.placed: Placement = {}
        is_new = self.rng.random() < 0.7
        self.placed = self.plan(zones_first=is_new)
        if is_new:
            self.check_is_safe()

    def run(self) -> None:
        for _ in range(6):
            self.change()
            for _ in range(3):
                self.step(self.some(0.2), self.some(0.1))
            if self.rng.random() < 0.6:
                assert any(not self.step().to_come for _ in range(200)), f"seed {self.seed} does not end"
                self.check_is_safe()

    def add_node(self) -> None:
        name = NodeId(f"n{len(self.members)}")
        if self.members and self.rng.random() < 0.3:
            other = self.rng.choice(self.members)
            core = f"{machine_of(other.node)}+{len(self.members) + 1}"
            self.members.append(replace(other, node=self.rng.choice((name, name, core))))
        else:
            self.members.append(Member(name, name, self.rng.choice(self.zones)))

    def change(self) -> None:
        rng, one = self.rng, self.rng.choice(self.members)

        def update(label: str, **fields: object) -> None:
            self.members = [
                replace(each, **fields) if getattr(each, label) == getattr(one, label) else each
                for each in self.members
            ]

        match rng.randrange(6):
            case 0:
                self.add_node()
            case 1:
                update(rng.choice(("node", "host", "zone")), is_leaving=not one.is_leaving)
            case 2:
                update("host", zone=rng.choice(self.zones))
            case 3:
                update("node", weight=rng.choice((0.2, 2, 5)))
            case 4:
                self.replication = rng.choice((1, 3, 5))
            case _:
                parent = min(self.shard_map.shards)
                self.placed |= dict.fromkeys(self.shard_map.children_of(parent), self.placed.pop(parent))
                self.shard_map = ShardMap(self.shard_map.founding, self.shard_map.sealed + 1)

    def some(self, share: float) -> frozenset[NodeId]:
        return frozenset(each.node for each in self.members if self.rng.random() < share)

    def plan(self, *, zones_first: bool = True) -> Placement:
        return plan_placement(
            self.shard_map,
            self.members,
            replication=self.replication,
            virtual_nodes=4,
            current=self.placed,
            movable={*self.placed},
            zones_first=zones_first,
        )

    def step(self, silent: Collection[str] = (), full: Collection[str] = ()) -> BalancerSteps:
        seen = replace(observed(self.members, self.placed, silent), full=frozenset(full), slow=self.some(0.2))
        steps = next_steps(seen, self.plan(), replication=self.replication, moves_max=3, zones_first=True)
        assert not any("move to ," in reason for reason in steps.waiting), self.seed
        dead = {each.node for each in self.members if each.is_leaving and each.node in silent}
        label = self.survivable()
        for shard, after in steps.desired.items():
            before = self.placed[shard]
            gone = {*before} - {*after}
            if label and len(after) < len(before) and gone.isdisjoint(silent):
                could = any(self.survives(each, label) for each in combinations(before, len(after)))
                assert self.survives(after, label) or not could, (self.seed, before, after)
            elif label and len(after) >= len(before) and not gone & dead:
                most = max(self.most_in_one(before, label), self.replication // 2)
                assert self.most_in_one(after, label) <= most, (self.seed, before, after)
        self.placed |= steps.desired
        return steps

    def check_is_safe(self) -> None:
        if label := self.survivable():
            for nodes in self.placed.values():
                assert len(nodes) == self.replication, (self.seed, nodes)
                assert self.survives(nodes, label), (self.seed, nodes)

    def survivable(self) -> str | None:
        """The widest label of which some placement survives any one loss, found by trying them all."""
        hosts = {machine_of(each.node): each.host for each in self.members if not each.is_leaving}
        options = [*combinations(hosts, self.replication)]
        options = [each for each in options if len({*map(hosts.get, each)}) == len(each)] or options
        return next((by for by in ("zone", "host") if any(self.survives(each, by) for each in options)), None)

    def survives(self, nodes: Sequence[NodeId], label: str) -> bool:
        return 2 * self.most_in_one(nodes, label) < len(nodes)

    def most_in_one(self, nodes: Sequence[NodeId], label: str) -> int:
        return max(Counter(getattr(each, label) for each in self.members if each.node in nodes).values())


def observed(members: Sequence[Member], placed: Placement, silent: Collection[str]) -> Observation:
    groups = {
        shard: ObservedShard(nodes[0], nodes, (), frozenset(nodes).difference(silent))
        for shard, nodes in placed.items()
    }
    return Observation(tuple(members), frozenset(silent), dict(placed), groups)


def layout(names: str, leaving: str = "") -> list[Member]:
    """A node's zone is the first letter of its name."""
    return [Member(NodeId(name), name, name[0], is_leaving=name == leaving) for name in names.split()]


def next_of(members: Sequence[Member], *moves: str, silent: str = "", zones_first: bool = True) -> list[str]:
    """The result of the one next step, or what it waits for. Each move is `present nodes > planned nodes`."""
    placed, plan = (dict(enumerate(tuple(each.split(">")[at].split()) for each in moves)) for at in (0, 1))
    seen = observed(members, placed, silent.split())
    steps = next_steps(seen, plan, replication=len(plan[0]), moves_max=1, zones_first=zones_first)
    return [*(" ".join(sorted(nodes)) for nodes in steps.desired.values()), *steps.waiting]


def test_a_drain_waits_for_its_zone_but_a_dead_voter_is_replaced_anywhere() -> None:
    members, move = layout("a1 a2 b1 b2 c1", leaving="a1"), "a1 b1 c1 > a2 b1 c1"
    assert next_of(members, move, silent="a2") == ["shard 0 cannot move to a2, which does not answer"]
    assert next_of([*members, *layout("a3")], move, silent="a2") == ["a3 b1 c1"]
    assert next_of(members, move, silent="a1 a2") == ["b1 b2 c1"]
    assert next_of(members, move, silent="a2", zones_first=False) == ["b1 b2 c1"]


def test_the_fourth_voter_goes_to_a_fourth_zone() -> None:
    assert next_of(layout("a1 a2 b1 c1 d1"), "a1 b1 c1 > a1 a2 b1 c1 d1") == ["a1 b1 c1 d1"]


def test_a_shard_that_depends_on_a_zone_moves_before_one_that_evens_the_load() -> None:
    assert next_of(layout("a1 a2 b1 b2 c1"), "a1 b1 c1 > a2 b1 c1", "a1 a2 b2 > a1 b2 c1") == ["a1 b2 c1"]


def test_the_only_node_of_a_zone_has_every_shard_as_its_share() -> None:
    members = layout("a1 a2 a3 b1 b2 c1")
    shares = fair_shares(members, 12, 3, failure_domains(members, 3))
    assert shares == {"a1": 4, "a2": 4, "a3": 4, "b1": 6, "b2": 6, "c1": 12}


def test_zones_that_divide_a_machine_give_way_to_the_machines() -> None:
    members = [*layout("a1 a2 b1"), Member(NodeId("c1"), "b1", "c")]
    assert failure_domains(members, 3) == {each.node: each.host for each in members}
