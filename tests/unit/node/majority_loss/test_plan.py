"""Choosing the surviving copy from which a shard is recovered."""

from msgspec.structs import replace

from kvstore.node.majority_loss.plan import UNKNOWN_MAX, Loss, LossSurvey, desired_nodes_without
from kvstore.placement import ShardMap
from kvstore.types import Incarnation, LogIndex, NodeId, ReplicaId, ShardId, Term, node_of
from kvstore.wire.peer import ReplicaCopy

N1, N2, N3, N4 = (NodeId(f"n{number}") for number in range(1, 5))
SHARD = ShardId(3)


def copy(
    replica: str, voters: str, last: tuple[int, int] = (1, 10), outgoing: str = "", newest: int = 1
) -> ReplicaCopy:
    members, former = (tuple(ReplicaId(each) for each in text.split()) for text in (voters, outgoing))
    term, index = last
    return ReplicaCopy(
        SHARD,
        ReplicaId(replica),
        members,
        former,
        Incarnation(newest),
        Term(term),
        LogIndex(index),
        5,
        False,
        None,
        False,
    )


def held(*copies: ReplicaCopy) -> dict[NodeId, list[ReplicaCopy]]:
    found: dict[NodeId, list[ReplicaCopy]] = {N1: []}
    for each in copies:
        found.setdefault(node_of(each.replica), []).append(each)
    return found


def losses(shards: list[ShardId], copies: dict[NodeId, list[ReplicaCopy]]) -> list[Loss]:
    return LossSurvey(copies, ShardMap(4), 0).losses(shards)


def test_a_shard_with_a_majority_is_not_lost() -> None:
    three = "n1/1 n2/1 n3/1"
    assert losses([SHARD], held(copy("n1/1", three), copy("n2/1", three))) == []


def test_the_newest_log_wins_by_term_and_then_by_length() -> None:
    five = "n1/1 n2/1 n3/1 n4/1 n5/1"
    old, new = copy("n1/1", five, (2, 90)), copy("n2/1", five, (3, 40))
    [loss] = losses([SHARD], held(old, new))
    assert (loss.copy, loss.others) == (new, (old,))
    longer = copy("n4/1", five, (3, 41))
    assert losses([SHARD], held(new, longer))[0].copy == longer


def test_the_members_of_the_newest_log_count_not_those_of_an_old_one() -> None:
    """The shard has moved away from n1, whose replica was not destroyed yet."""
    moved = "n2/2 n3/1 n4/2"
    rows = (copy("n1/1", "n1/1 n2/1 n3/1"), copy("n2/2", moved, (1, 50)), copy("n4/2", moved, (1, 50)))
    assert losses([SHARD], held(*rows)) == []


def test_both_halves_of_a_joint_configuration_need_a_majority() -> None:
    joint = copy("n1/1", "n1/1 n4/2 n5/2", outgoing="n1/1 n2/1 n3/1")
    [loss] = losses([SHARD], held(joint, copy("n4/2", "n1/1 n4/2 n5/2", outgoing="n1/1 n2/1 n3/1")))
    assert loss.copy == joint


def test_a_shard_without_any_copy_is_reported() -> None:
    [loss] = losses([SHARD], held())
    assert (loss.shard, loss.copy) == (SHARD, None)


def test_the_successor_is_nobody_that_a_lost_replica_may_have_been() -> None:
    three = "n1/1 n2/1 n3/1"
    [loss] = losses([SHARD], held(copy("n1/1", three, newest=7)))
    assert loss.successor == f"n1/{7 + UNKNOWN_MAX}"


def test_the_desired_nodes_include_the_successor_and_no_dead_node() -> None:
    [loss] = losses([SHARD], held(copy("n1/1", "n1/1 n2/1 n3/1")))
    assert desired_nodes_without((N2, N1, N3), [N2, N3], loss) == (N1,)
    assert desired_nodes_without((N2, N3, N4), [N2, N3], loss) == (N1, N4)
    assert desired_nodes_without((N2, N3, N4), [N2], None) == (N3, N4)


# ---- splits: shard 0 of one has the children 1 and 2 -----------------------------------------------

THREE = "n1/1 n2/1 n3/1"


def of(shard: int, replica: str, voters: str = THREE, **state: bool) -> ReplicaCopy:
    return replace(copy(replica, voters), shard=shard, **state)


def test_the_highest_seal_that_any_copy_proves_counts() -> None:
    assert LossSurvey(held(of(0, "n1/1")), ShardMap(1), 0).shards == [0]
    assert LossSurvey(held(of(0, "n2/1", is_sealed=True)), ShardMap(1), 0).shard_map.sealed == 1
    assert LossSurvey(held(of(4, "n2/1")), ShardMap(1), 0).shards == [3, 4, 2]


def test_a_parent_stands_in_for_children_of_which_no_copy_is_left() -> None:
    survey = LossSurvey(held(of(0, "n1/1")), ShardMap(1, 1), 0)
    assert (survey.shards, survey.childless, survey.creating_children()) == ([0], [0], [])
    assert LossSurvey(held(of(0, "n1/1", is_sealed=True)), ShardMap(1, 1), 0).creating_children() == [0]


def test_a_parent_does_not_stand_in_once_it_is_retired_or_spent_or_a_child_is_left() -> None:
    spent = of(0, "n1/1", is_sealed=True, has_had_children=True)
    assert LossSurvey(held(of(0, "n1/1")), ShardMap(1, 1), 1).shards == [1, 2]
    assert LossSurvey(held(spent), ShardMap(1, 1), 0).shards == [1, 2]
    assert LossSurvey(held(of(0, "n1/1"), of(2, "n2/1")), ShardMap(1, 1), 0).shards == [1, 2]


def test_a_child_that_a_majority_will_still_make_is_not_lost() -> None:
    """Recovering it from its first copy would leave the later ones to elect a second leader."""
    created = [of(0, "n1/1", is_sealed=True, has_had_children=True), of(1, "n1/1")]
    assert LossSurvey(held(*created, of(0, "n2/1")), ShardMap(1), 0).losses([ShardId(1)]) == []
    spent = of(0, "n2/1", is_sealed=True, has_had_children=True)
    assert len(LossSurvey(held(*created, spent), ShardMap(1), 0).losses([ShardId(1)])) == 1
