"""The planner's rules, checked on clusters of every shape that hypothesis finds.

Placement is balanced, moves as little as possible, and keeps replicas on different hosts.
"""

import hashlib
from collections import Counter
from fractions import Fraction
from math import ceil, floor
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from kvstore.placement.domains import host_rule_binds
from kvstore.placement.hashing import ShardMap
from kvstore.placement.planner import Placement, plan_placement
from kvstore.placement.ring import Member
from kvstore.placement.shares import fair_shares
from kvstore.types import META_SHARD, NodeId, ShardId

SHARDS = ShardMap(16)
ALL_SHARDS = len(SHARDS.shards) + 1


def nodes_on_own_hosts(count: int, zones: int = 1) -> list[Member]:
    return [Member(NodeId(f"n{n}"), f"h{n}", f"z{n % zones}") for n in range(1, count + 1)]


def plan(members: list[Member], current: Placement | None = None, replication: int = 3) -> Placement:
    return plan_placement(SHARDS, members, replication=replication, virtual_nodes=32, current=current)


def loads(placement: Placement) -> Counter[NodeId]:
    return Counter(node for nodes in placement.values() for node in nodes)


def moved(before: Placement, after: Placement) -> int:
    return sum(len(set(after[shard]) - set(before[shard])) for shard in after)


CLUSTERS = st.lists(
    st.tuples(st.integers(1, 7), st.integers(1, 4), st.sampled_from([0.5, 1.0, 1.0, 1.0, 2.0])),
    min_size=3,
    max_size=9,
).map(
    lambda rows: [
        Member(NodeId(f"n{number}"), f"h{host}", f"z{zone}", weight)
        for number, (host, zone, weight) in enumerate(rows)
    ]
)


def assert_keeps_the_rules(members: list[Member], placement: Placement, *, is_change: bool = False) -> None:
    by_node = {member.node: member for member in members}
    is_host_bound = host_rule_binds(members, 3)
    count = min(3, len(members))
    assert list(placement) == [*SHARDS.shards, META_SHARD]
    for nodes in placement.values():
        assert len(set(nodes)) == len(nodes) == count
        if is_host_bound:
            assert len({by_node[node].host for node in nodes}) == count
    held = loads(placement)
    for node, share in fair_shares(members, ALL_SHARDS, count).items():
        assert held[node] <= ceil(share * 5 / 4), (node, share, held)
        assert held[node] >= floor(share) or (is_change and held[node] >= share - max(share / 4, 1) > 0)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(CLUSTERS)
def test_every_placement_keeps_nodes_and_hosts_apart_and_load_bounded(members: list[Member]) -> None:
    assert_keeps_the_rules(members, plan(members))


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(CLUSTERS, CLUSTERS)
def test_rules_hold_from_whatever_map_the_planner_starts(before: list[Member], after: list[Member]) -> None:
    assert_keeps_the_rules(after, plan(after, plan(before)), is_change=True)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(CLUSTERS, st.integers(0, 8))
def test_a_plan_carried_out_asks_for_nothing_more(members: list[Member], gone: int) -> None:
    before = plan(members)
    assert plan(members, before) == before
    if len(members) > 3:
        rest = [member for number, member in enumerate(members) if number != gone % len(members)]
        after = plan(rest, before)
        assert plan(rest, after) == after


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(st.permutations(nodes_on_own_hosts(6, zones=3)))
def test_every_node_computes_the_same_placement(shuffled: list[Member]) -> None:
    assert plan(shuffled) == plan(nodes_on_own_hosts(6, zones=3))


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(st.integers(3, 12), st.integers(1, 4))
def test_a_new_node_receives_its_share_and_nothing_else_moves(count: int, zones: int) -> None:
    before = plan(nodes_on_own_hosts(count, zones))
    after = plan(nodes_on_own_hosts(count + 1, zones), before)
    newcomer = NodeId(f"n{count + 1}")
    assert moved(before, after) == loads(after)[newcomer] == ALL_SHARDS * 3 // (count + 1)


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(st.integers(4, 12), st.integers(0, 11))
def test_a_node_that_leaves_moves_only_what_it_held(count: int, gone: int) -> None:
    members = nodes_on_own_hosts(count)
    before = plan(members)
    victim = members.pop(gone % count)
    after = plan(members, before)
    assert moved(before, after) == loads(before)[victim.node]


def test_what_was_moved_by_hand_stays() -> None:
    members = nodes_on_own_hosts(4)
    placement = plan(members)
    for shard in (ShardId(0), ShardId(1)):
        (target,) = {member.node for member in members} - {*placement[shard]}
        placement[shard] = (*placement[shard][:2], target)
        assert moved(placement, plan(members, placement)) == 0


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(st.randoms(use_true_random=False), st.sampled_from([1, 3]), st.booleans())
def test_through_any_changes_the_rules_hold_and_only_what_must_moves(
    rng: Random, zones: int, are_alike: bool
) -> None:
    weights, hosts_shared = ([1.0], 0.0) if are_alike else ([0.5, 1.0, 2.0], 0.3)
    members: list[Member] = []

    def newcomer(number: int) -> Member:
        host, zone = f"h{number}", f"z{rng.randrange(zones)}"
        if members and rng.random() < hosts_shared:
            neighbour = rng.choice(members)
            host, zone = neighbour.host, neighbour.zone
        return Member(NodeId(f"n{number}"), host, zone, rng.choice(weights))

    for number in range(6):
        members.append(newcomer(number))
    placement = plan(members)
    for number in range(6, 18):
        if rng.random() < 0.5 or len(members) < 6:
            arrived = newcomer(number)
            members.append(arrived)
            after = plan(members, placement)
            due = fair_shares(members, ALL_SHARDS, 3)[arrived.node]
        else:
            gone = members.pop(rng.randrange(len(members)))
            after = plan([*members, replace(gone, is_leaving=True)], placement)
            assert after == plan(members, placement)
            due = Fraction(loads(placement)[gone.node])
        assert_keeps_the_rules(members, after, is_change=True)
        if are_alike:
            assert moved(placement, after) <= ceil(due * 6 / 5)
        leaders = Counter(nodes[0] for nodes in after.values())
        for node, share in fair_shares(members, ALL_SHARDS, 3).items():
            assert leaders[node] <= ceil(share / 3 * 5 / 4) + 1
        assert plan(members, after) == after
        placement = after


def test_a_replica_stays_on_a_leaving_node_until_another_can_take_it() -> None:
    members = nodes_on_own_hosts(3)
    before = plan(members)
    members[0] = replace(members[0], is_leaving=True)
    waiting = plan(members, before)
    assert all(set(nodes) == {"n1", "n2", "n3"} and nodes[0] != "n1" for nodes in waiting.values())
    successor = Member(NodeId("n4"), "h4")
    assert all(set(nodes) == {"n2", "n3", "n4"} for nodes in plan([*members, successor], waiting).values())


def test_when_every_node_is_leaving_nothing_moves() -> None:
    members = nodes_on_own_hosts(3)
    before = plan(members)
    assert plan([replace(member, is_leaving=True) for member in members], before) == before


def test_a_placement_is_balanced_to_the_last_replica_and_leaders_too() -> None:
    placement = plan(nodes_on_own_hosts(5))
    leaders = Counter(nodes[0] for nodes in placement.values())
    assert set(loads(placement).values()) <= {10, 11}
    assert set(leaders.values()) <= {3, 4}


def test_replicas_are_in_different_zones_where_zones_suffice() -> None:
    members = nodes_on_own_hosts(6, zones=3)
    zone = {member.node: member.zone for member in members}
    for nodes in plan(members).values():
        assert len({zone[node] for node in nodes}) == 3


def test_two_zones_never_see_all_three_replicas_in_one() -> None:
    members = nodes_on_own_hosts(4, zones=2)
    zone = {member.node: member.zone for member in members}
    for nodes in plan(members).values():
        assert len({zone[node] for node in nodes}) == 2


def test_two_hosts_both_hold_every_shard_though_the_rule_cannot_bind() -> None:
    members = [Member(NodeId(f"n{n}"), f"h{n % 2}") for n in range(1, 5)]
    host = {member.node: member.host for member in members}
    for nodes in plan(members).values():
        assert len({host[node] for node in nodes}) == 2


def test_a_third_host_takes_one_replica_of_every_shard() -> None:
    two_hosts = [Member(NodeId(f"n{n}"), f"h{n % 2}") for n in range(1, 5)]
    third = Member(NodeId("n5"), "h9")
    before = plan(two_hosts)
    after = plan([*two_hosts, third], before)
    assert all(third.node in nodes for nodes in after.values())
    assert moved(before, after) == ALL_SHARDS


def test_one_node_holds_everything_alone() -> None:
    assert plan(nodes_on_own_hosts(1), replication=1) == dict.fromkeys([*SHARDS.shards, META_SHARD], ("n1",))


def test_fewer_nodes_than_replicas_all_hold_every_shard() -> None:
    placement = plan(nodes_on_own_hosts(2), replication=3)
    assert all(set(nodes) == {"n1", "n2"} for nodes in placement.values())


def test_replication_can_grow_without_moving_what_is_there() -> None:
    members = nodes_on_own_hosts(5)
    before = plan(members, replication=1)
    after = plan(members, before, replication=3)
    kept = sum(nodes[0] in after[shard] for shard, nodes in before.items())
    assert kept == ALL_SHARDS


@pytest.mark.slow
def test_a_founding_without_zones_first_is_placed_as_it_always_was() -> None:
    # Clusters of many shapes, with hosts, zones and weights that do not divide evenly.
    digest = hashlib.sha256()
    for count in (1, 2, 3, 4, 7, 12, 40):
        for hosts, zones in ((count, 1), (count, 3), (max(1, count // 2), 2), (2, 2)):
            members = [
                Member(NodeId(f"n{n}"), f"h{n % hosts}", f"z{n % hosts % zones}", (1.0, 2.0, 0.5)[n % zones])
                for n in range(count)
            ]
            placement = plan_placement(ShardMap(64), members, replication=3, virtual_nodes=64)
            digest.update(repr(sorted(placement.items())).encode())
    assert digest.hexdigest() == "f83cfcf4339f1ee15727f7c3e963ee4e5206bb0d00e8d7866dca486246000afe"


def test_placement_of_a_known_cluster_never_changes_between_versions() -> None:
    # Seeds compute this placement independently at the first boot. If two releases disagreed on it, their
    # seeds would found different configurations.
    placement = plan(nodes_on_own_hosts(4))
    assert [placement[ShardId(number)] for number in range(4)] == [
        ("n3", "n2", "n1"),
        ("n4", "n2", "n1"),
        ("n2", "n3", "n4"),
        ("n3", "n4", "n2"),
    ]
    assert placement[META_SHARD] == ("n1", "n4", "n3")


def test_a_lower_replication_keeps_replicas_in_all_zones_and_moves_none() -> None:
    members = nodes_on_own_hosts(6, zones=3)
    before = plan(members, replication=5)
    after = plan(members, before, replication=3)
    zone = {member.node: member.zone for member in members}
    assert all(len({zone[node] for node in nodes}) == 3 for nodes in after.values())
    assert moved(before, after) == 0


def test_a_lower_replication_spreads_the_load_whatever_the_order_of_the_nodes() -> None:
    members = nodes_on_own_hosts(5)
    before = dict.fromkeys((*SHARDS.shards, META_SHARD), tuple(member.node for member in members))
    assert set(loads(plan(members, before, replication=3)).values()) == {10, 11}
    assert set(loads(plan(members, before, replication=1)).values()) == {3, 4}


def test_only_living_shards_are_planned_and_children_stay_where_their_parent_was() -> None:
    members, split = nodes_on_own_hosts(5), ShardMap(16, 5)
    before = plan(members)
    inherited = {shard: before[split.founder_of(shard)] for shard in (*split.shards, META_SHARD)}
    after = plan_placement(split, members, replication=3, virtual_nodes=32, current=before | inherited)
    assert after.keys() == inherited.keys()
    assert moved(inherited, after) <= 3


def evened(members: list[Member], current: Placement, *manual: ShardId) -> Placement:
    movable = current.keys() - manual
    return plan_placement(SHARDS, members, replication=3, virtual_nodes=32, current=current, movable=movable)


def test_equal_nodes_differ_by_one_replica_however_they_come_and_go() -> None:
    placement = plan(nodes_on_own_hosts(3))
    for count in (4, 5, 9, 8, 13, 14, 6, 5):
        placement = evened(nodes_on_own_hosts(count), placement)
        assert {*loads(placement).values()} <= {floor(3 * ALL_SHARDS / count), ceil(3 * ALL_SHARDS / count)}


def test_a_small_imbalance_is_evened_out_unless_it_is_manual() -> None:
    members = nodes_on_own_hosts(5)
    placement = evened(members, plan(members))
    (fullest, _), *_, (emptiest, _) = loads(placement).most_common()
    shard = next(each for each, nodes in placement.items() if emptiest in nodes and fullest not in nodes)
    placement[shard] = tuple(fullest if node == emptiest else node for node in placement[shard])
    assert moved(placement, evened(members, placement)) == 1
    assert moved(placement, evened(members, placement, shard)) == 0


@settings(max_examples=30, deadline=None)
@given(CLUSTERS)
def test_evening_out_keeps_the_rules_and_the_zones(members: list[Member]) -> None:
    before, zones = plan(members, plan(members[:3])), {each.node: each.zone for each in members}
    after = evened(members, before)
    assert_keeps_the_rules(members, after, is_change=True)
    for shard, nodes in after.items():
        assert len({*map(zones.get, nodes)}) >= len({*map(zones.get, before[shard])})
