"""The next steps toward a planned placement: their order, and what they wait for."""

from collections import Counter
from collections.abc import Mapping
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.placement import Member, Placement, ShardMap, plan_placement
from kvstore.placement.balancer import (
    BalancerSteps,
    Observation,
    ObservedShard,
    next_steps,
    next_transfer,
    starting_map,
)
from kvstore.types import META_SHARD, NodeId, ShardId
from tests.support.shares import few

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))
S0, S1, S2 = map(ShardId, range(3))
FOUNDED = (N1, N2, N3)


def members(*leaving: NodeId) -> tuple[Member, ...]:
    return tuple(Member(node, f"h{node}", is_leaving=node in leaving) for node in (N1, N2, N3, N4, N5))


def group(*voters: NodeId, learners: tuple[NodeId, ...] = (), lost: tuple[NodeId, ...] = ()) -> ObservedShard:
    return ObservedShard(voters[0], voters, learners, frozenset(voters) - {*lost})


def observation(groups: Mapping[ShardId, ObservedShard], **other: Any) -> Observation:
    seen = Observation(members(), frozenset(), dict.fromkeys((S0, S1, S2), FOUNDED), groups)
    return replace(seen, **other)


def steps(seen: Observation, plan: Placement, moves_max: int = 4) -> BalancerSteps:
    return next_steps(seen, plan, replication=3, moves_max=moves_max)


AT_REST = dict.fromkeys((S0, S1, S2), group(*FOUNDED))
STAY = dict.fromkeys((S0, S1, S2), FOUNDED)


def test_where_all_is_as_planned_nothing_is_done() -> None:
    assert steps(observation(AT_REST), STAY) == BalancerSteps({}, 0, 0, ())


def test_one_replica_of_a_shard_is_exchanged_at_a_time() -> None:
    found = steps(observation(AT_REST), STAY | {S0: (N4, N5, N1)})
    assert [len({*desired} - {*FOUNDED}) for desired in found.desired.values()] == [1]
    assert found.to_come == 2


def test_shards_with_the_fewest_live_voters_go_first() -> None:
    plan = dict.fromkeys((S0, S1, S2), (N1, N2, N4))
    found = steps(observation(AT_REST | {S2: group(*FOUNDED, lost=(N3,))}), plan, moves_max=1)
    assert found.desired == {S2: (N1, N2, N4)}


def test_what_is_under_way_takes_a_place_until_the_members_are_as_desired() -> None:
    plan = dict.fromkeys((S0, S1, S2), (N1, N2, N4))
    desired = {S0: (N1, N2, N4), S1: FOUNDED, S2: FOUNDED}
    for unfinished in (group(*FOUNDED), group(N1, N2, N3, N4), group(N1, N2, N4, learners=(N3,))):
        found = steps(observation(AT_REST | {S0: unfinished}, desired=desired), plan, moves_max=1)
        assert (found.desired, found.under_way, found.to_come) == ({}, 1, 2)
    finished = steps(observation(AT_REST | {S0: group(N1, N2, N4)}, desired=desired), plan, moves_max=1)
    assert finished.desired == {S1: (N1, N2, N4)}


def test_a_home_that_was_removed_before_anything_came_there_is_not_awaited() -> None:
    gone = NodeId("n9")
    seen = observation(AT_REST, desired={S0: (N1, N2, gone), S1: FOUNDED, S2: FOUNDED})
    assert starting_map(seen) == STAY
    found = steps(seen, STAY)
    assert ({*found.desired[S0]}, found.under_way) == ({*FOUNDED}, 0)


def test_a_shard_without_a_leader_takes_no_place() -> None:
    plan = dict.fromkeys((S0, S1), (N1, N2, N4)) | {S2: FOUNDED}
    found = steps(observation({S1: group(*FOUNDED), S2: group(*FOUNDED)}), plan, moves_max=1)
    assert found.desired == {S1: (N1, N2, N4)}
    assert found.waiting == ("shard 0 has no leader",)


def test_a_lost_voter_is_replaced_before_a_healthy_one_may_leave() -> None:
    lost = AT_REST | {S0: group(*FOUNDED, lost=(N3,))}
    assert steps(observation(lost), STAY | {S0: (N1, N4, N5)}).desired == {S0: (N1, N2, N4)}
    waits = steps(observation(lost), STAY | {S0: (N1, N3, N4)})
    assert (waits.desired, waits.waiting) == ({}, ("shard 0 lacks its replica on n3",))


def test_shards_with_too_few_replicas_for_want_of_nodes_are_reported() -> None:
    """As after the loss of a majority, when one copy is left."""
    alone = dict.fromkeys((S0, S1, S2), (N1,))
    seen = observation(dict.fromkeys(alone, group(N1)), desired=alone, members=members()[:1])
    found = steps(seen, alone)
    assert found.waiting == ("3 shards have fewer than 3 replicas, with only n1 left: add a node",)
    grown = steps(replace(seen, members=members()), STAY)
    assert len(grown.desired) == 3
    assert all(len(desired) == 2 for desired in grown.desired.values())


def test_nothing_is_sent_to_a_node_that_does_not_answer() -> None:
    found = steps(observation(AT_REST, silent=frozenset({N4})), STAY | {S0: (N1, N2, N4)})
    assert (found.desired, found.waiting) == ({}, ("shard 0 cannot move to n4, which does not answer",))


def test_a_move_to_a_node_that_went_silent_takes_no_place_and_is_given_up_when_that_node_is() -> None:
    desired = dict.fromkeys((S0, S1, S2), FOUNDED) | {S0: (N1, N2, N4)}
    seen = observation(AT_REST, desired=desired, silent=frozenset({N4}))
    assert starting_map(seen) == desired
    assert steps(seen, desired | {S1: (N1, N2, N5)}, moves_max=1).desired == {S1: (N1, N2, N5)}
    given_up = replace(seen, members=members(N4))
    assert starting_map(given_up) == STAY
    assert steps(given_up, STAY).desired == {S0: FOUNDED}


def test_a_replica_that_nobody_can_take_stays_and_the_reason_is_reported() -> None:
    few = (Member(N1, "h1"), Member(N2, "h2"), Member(N3, "h3", is_leaving=True))
    found = steps(observation(AT_REST, members=few), STAY)
    assert found.desired == {}
    assert found.waiting == (
        "n3 keeps 3 replicas: 3 of each shard need 3 other nodes, and there are 2 (n1, n2): add a node",
    )


def test_on_the_way_no_host_has_two_replicas_where_that_can_be_helped() -> None:
    hosts = {N1: "a", N2: "b", N3: "c", N4: "a", N5: "b"}
    crowd = tuple(Member(node, host) for node, host in hosts.items())
    found = steps(observation(AT_REST, members=crowd), STAY | {S0: (N3, N5, N4)})
    assert {hosts[node] for node in found.desired[S0]} == {"a", "b", "c"}


def test_leaders_move_only_from_nodes_that_lead_far_more_than_their_share() -> None:
    shards = [*map(ShardId, range(11)), META_SHARD]
    plan = {shard: (FOUNDED[shard % 3], *FOUNDED) for shard in shards}

    def led(by: Mapping[int, NodeId]) -> Observation:
        groups = {
            shard: ObservedShard(by.get(shard, plan[shard][0]), FOUNDED, (), frozenset(FOUNDED))
            for shard in shards
        }
        return Observation(members(), frozenset(), dict.fromkeys(shards, FOUNDED), groups)

    assert next_transfer(led({}), plan, ()) is None
    crowded = led({1: N1, 2: N1})
    assert next_transfer(crowded, plan, ()) == (S1, N2)
    assert next_transfer(crowded, plan, {S1}) == (S2, N3)
    assert next_transfer(replace(crowded, silent=frozenset({N2, N3})), plan, ()) is None
    assert next_transfer(led({1: N1, 3: N2}), plan, ()) is None, "exchanged, and both lead their share"


# ---- another number of replicas ------------------------------------------------------------------

ALL = (N1, N2, N3, N4, N5)


def lowered(seen: ObservedShard, desired: tuple[NodeId, ...], plan: tuple[NodeId, ...]) -> BalancerSteps:
    found = observation({S0: seen}, desired={S0: desired})
    return next_steps(found, {S0: plan}, replication=len(plan), moves_max=4)


def test_surplus_voters_are_dropped_one_at_a_time_and_the_leader_last() -> None:
    found = lowered(group(*ALL), ALL, (N3, N4, N5))
    assert (found.desired, found.to_come) == ({S0: (N3, N1, N4, N5)}, 2)
    assert lowered(group(*ALL), found.desired[S0], (N3, N4, N5)).desired == {}


def test_a_voter_that_is_not_live_is_dropped_although_the_plan_keeps_it() -> None:
    assert lowered(group(*ALL, lost=(N2,)), ALL, FOUNDED).desired == {S0: (N1, N3, N4, N5)}


def test_a_voter_stays_if_the_replication_is_raised_again_before_it_has_left() -> None:
    assert lowered(group(*FOUNDED), (N1, N2), FOUNDED).desired == {S0: FOUNDED}


def test_a_slow_disk_leaves_first_and_comes_last_so_that_no_majority_needs_it() -> None:
    slow = frozenset({N2})
    seen = observation({S0: group(*FOUNDED)}, desired={S0: FOUNDED}, slow=slow)
    assert next_steps(seen, {S0: (N2,)}, replication=1, moves_max=4).desired == {S0: (N1, N3)}
    seen = observation({S0: group(N1)}, desired={S0: (N1,)}, slow=slow)
    assert steps(seen, {S0: FOUNDED}).desired == {S0: (N1, N3)}


def test_a_voter_stays_if_another_dies_before_it_has_left() -> None:
    assert lowered(group(*FOUNDED, lost=(N2,)), (N1, N2), (N1,)).desired == {S0: (N1, N3)}


def test_a_shard_gains_its_replicas_before_any_moves_and_also_while_one_is_down() -> None:
    assert lowered(group(N1), (N1,), (N2, N3, N4)).desired == {S0: (N2, N1)}
    assert lowered(group(*FOUNDED, lost=(N3,)), FOUNDED, ALL).desired == {S0: (N1, N2, N3, N4)}


def test_an_additional_replica_is_not_awaited_on_a_silent_node_once_the_replication_is_lowered() -> None:
    seen = observation({S0: group(N1, N2, learners=(N3,))}, desired={S0: FOUNDED}, silent=frozenset({N3}))
    assert steps(seen, {S0: FOUNDED}).desired == {}
    found = next_steps(seen, {S0: (N1,)}, replication=1, moves_max=4)
    assert (found.desired, found.waiting) == ({S0: (N1, N2)}, ())


def test_an_additional_replica_is_not_awaited_on_a_node_that_leaves() -> None:
    seen = observation({S0: group(N1)}, desired={S0: (N1, N2)}, members=members(N2))
    assert steps(seen, {S0: (N1, N3, N4)}).desired == {S0: (N1, N3)}


# ---- repairs and balance -------------------------------------------------------------------------


def test_repairs_go_before_moves_for_balance_and_are_not_held() -> None:
    desired = {S0: FOUNDED, S1: (N1, N2, N5)}
    seen = observation({S0: group(*FOUNDED), S1: group(N1, N2, N5)}, desired=desired, members=members(N5))
    plan = dict.fromkeys(desired, (N1, N2, N4))
    assert steps(seen, plan).desired == plan
    assert steps(seen, plan, moves_max=1).desired == {S1: plan[S1]}
    held = next_steps(seen, plan, replication=3, moves_max=4, held=(S0, S1))
    assert (held.desired, held.to_come) == ({S1: plan[S1]}, 1)


def test_a_node_with_a_full_disk_gets_no_replica_for_balance() -> None:
    members = tuple(Member(NodeId(f"n{number}"), f"h{number}") for number in range(1, 5))
    placed = plan_placement(ShardMap(8), members[:3], replication=3, virtual_nodes=16)
    plan = plan_placement(ShardMap(8), members, replication=3, virtual_nodes=16, current=placed)
    groups = {shard: ObservedShard(nodes[0], nodes, (), frozenset(nodes)) for shard, nodes in placed.items()}
    observed = Observation(members, frozenset(), placed, groups, frozenset({NodeId("n4")}))
    found = next_steps(observed, plan, replication=3, moves_max=4)
    assert not found.desired
    assert "whose disk is nearly full" in found.waiting[0]


@pytest.mark.parametrize("seed", few(range(20), 7))
def test_two_joins_and_an_absent_founder_end_within_the_tolerance_of_the_plan(seed: int) -> None:
    """A share is 5.4 of 27 replicas. Without those of the meta shard, that may be 4, 4, 5, 5 and 6."""
    rng = Random(seed)
    members = tuple(Member(NodeId(f"n{number}"), f"h{number}") for number in range(1, 6))
    desired = plan_placement(ShardMap(8), members[:3], replication=3, virtual_nodes=16)
    voters, joins_at, away_from = dict(desired), rng.randrange(6), rng.randrange(6)
    for check in range(30):
        silent = frozenset({NodeId("n1")} if away_from <= check < away_from + 4 else ())
        groups = {
            shard: ObservedShard(each[-1], each, (), frozenset(each) - silent)
            for shard, each in voters.items()
        }
        observed = Observation(members[: 4 + (check >= joins_at)], silent, dict(desired), groups)
        plan = plan_placement(
            ShardMap(8), observed.members, replication=3, virtual_nodes=16, current=starting_map(observed)
        )
        found = next_steps(observed, plan, replication=3, moves_max=4)
        voters |= {shard: nodes for shard, nodes in desired.items() if rng.random() < 0.6}
        desired |= found.desired
    assert found == BalancerSteps({}, 0, 0, ())
    held = Counter(node for nodes in voters.values() for node in nodes)
    assert {held[member.node] for member in members} <= {5, 6, 7}
