"""Plans and steps for machines that run a node on each of several cores.

The cores of a machine get even shares, and never two replicas of a shard.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from math import ceil, floor
from random import Random

import pytest
from msgspec.structs import replace

from kvstore.placement import Member, Placement, ShardMap, plan_placement
from kvstore.placement.balancer import Observation, ObservedShard, next_steps, next_transfer
from kvstore.types import META_SHARD, NodeId, ShardId, extra_node_id, is_extra, machine_of


def machines(*core_counts: int, hosts: int = 100) -> list[Member]:
    return [
        Member(
            main if core == 1 else extra_node_id(main, core), f"h{number % hosts}", f"z{number % hosts % 2}"
        )
        for number, count in enumerate(core_counts, 1)
        for main in [NodeId(f"n{number}")]
        for core in range(1, count + 1)
    ]


def planned(
    members: Sequence[Member], shards: int, replication: int, current: Placement | None = None
) -> Placement:
    return plan_placement(
        ShardMap(shards), members, replication=replication, virtual_nodes=4, current=current
    )


def of_data(plan: Placement) -> list[tuple[NodeId, ...]]:
    return [nodes for shard, nodes in plan.items() if shard != META_SHARD]


def observed(members: Sequence[Member], desired: Placement, lost: Collection[NodeId] = ()) -> Observation:
    groups = {
        shard: ObservedShard(nodes[0], nodes, (), frozenset(nodes).difference(lost))
        for shard, nodes in desired.items()
    }
    return Observation(tuple(members), frozenset(), desired, groups)


@pytest.mark.parametrize(
    ("count", "shards", "held", "led"), [(3, 4, 1, [1, 1, 2]), (3, 8, 2, [2, 3, 3]), (1, 4, 1, [4])]
)
def test_four_cores_get_equal_parts_with_the_fewest_moves(
    count: int, shards: int, held: int, led: list[int]
) -> None:
    before, members = planned(machines(*[1] * count), shards, count), machines(*[4] * count)
    plan = planned(members, shards, count, before)
    assert Counter(node for nodes in of_data(plan) for node in nodes) == {each.node: held for each in members}
    assert {*plan[META_SHARD]} == {*before[META_SHARD]}
    leaders = {nodes[0] for nodes in of_data(plan)}
    assert sorted(Counter(map(machine_of, leaders)).values()) == led


def test_the_replicas_of_a_leaving_core_stay_on_its_machine() -> None:
    members = machines(3, 3, 3)
    before = planned(members, 8, 3)
    after = planned([replace(each, is_leaving=each.node == "n1+2") for each in members], 8, 3, before)
    assert {node for shard in before for node in {*before[shard]} - {*after[shard]}} == {"n1+2"}
    assert {node for shard in before for node in {*after[shard]} - {*before[shard]}} == {"n1", "n1+3"}


def test_leading_the_meta_shard_is_no_substitute_for_leading_a_data_shard() -> None:
    one, other = NodeId("n1"), NodeId("n2+2")
    plan: Placement = {ShardId(0): (one, other), ShardId(1): (other, one), META_SHARD: (one, other)}
    actual = plan | {ShardId(1): (one, other), META_SHARD: (other, one)}
    assert next_transfer(observed(machines(2, 2), actual), plan, ()) == (1, other)


@pytest.mark.parametrize("seeds", [range(15), pytest.param(range(15, 100), marks=pytest.mark.slow)], ids=str)
def test_steps_never_double_a_machine_and_end_at_an_even_and_stable_plan(seeds: range) -> None:
    for seed in seeds:
        change_at_random(Random(seed))


def change_at_random(rng: Random) -> None:
    everything = machines(
        *(rng.randint(1, 4) for _ in range(rng.randint(0, 5))), 2, hosts=rng.choice((1, 2, 9))
    )
    shards, replication = rng.choice((1, 2, 4, 8, 16)), rng.choice((1, 3, 3, 5))
    desired = planned([each for each in everything if not is_extra(each.node)], shards, replication)

    def some(share: float) -> frozenset[NodeId]:
        return frozenset(each.node for each in everything if rng.random() < share)

    def step(seen: Observation) -> Placement:
        plan = planned(seen.members, shards, replication, desired)
        steps = next_steps(seen, plan, replication=replication, moves_max=rng.choice((2, 8)))
        for nodes in (*plan.values(), *steps.desired.values()):
            assert len({*map(machine_of, nodes)}) == len(nodes)
        for shard, nodes in steps.desired.items():
            assert not seen.silent & {*nodes} - {*desired[shard]}
        assert not any("move to ," in reason for reason in steps.waiting)
        desired.update(steps.desired)
        return steps.desired

    for _ in range(3):
        nodes, whole = some(0.2) - {"n1"}, some(0.2) - {"n1"}
        members = [
            replace(each, is_leaving=each.node in nodes or machine_of(each.node) in whole)
            for each in everything
        ]
        replication = rng.choice((replication, replication, 1, 3))
        for _ in range(3):
            silent = some(0.15)
            step(replace(observed(members, desired, silent | some(0.1)), silent=silent, full=some(0.2)))
    assert any(not step(observed(members, desired)) for _ in range(5 * (shards + 1))), "the moves do not end"
    plan = planned(members, shards, replication, desired)
    assert all({*plan[shard]} == {*desired[shard]} for shard in plan)
    assert planned(members[::-1], shards, replication, plan) == plan
    check_is_even(plan, [each.node for each in members if not each.is_leaving])


def check_is_even(plan: Placement, staying: Sequence[NodeId]) -> None:
    held = Counter(node for nodes in of_data(plan) for node in nodes if node in staying)
    led = Counter(nodes[0] for nodes in of_data(plan))
    for node in staying:
        cores = [each for each in staying if machine_of(each) == machine_of(node)]
        assert held[node] <= min(held[each] for each in cores) + 1
        for unit in ([node], cores):
            share = sum(held[each] for each in unit) * led.total() / held.total()
            assert floor(share) <= sum(led[each] for each in unit) <= ceil(share)
