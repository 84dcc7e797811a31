"""Choosing the surviving copy from which a shard is recovered."""

from __future__ import annotations

from kvstore.node.majority_loss.plan import UNKNOWN_MAX, desired_nodes_without, losses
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


def test_the_heir_is_nobody_that_a_lost_replica_may_have_been() -> None:
    three = "n1/1 n2/1 n3/1"
    [loss] = losses([SHARD], held(copy("n1/1", three, newest=7)))
    assert loss.heir == f"n1/{7 + UNKNOWN_MAX}"


def test_the_desired_nodes_include_the_heir_and_no_dead_node() -> None:
    [loss] = losses([SHARD], held(copy("n1/1", "n1/1 n2/1 n3/1")))
    assert desired_nodes_without((N2, N1, N3), [N2, N3], loss) == (N1,)
    assert desired_nodes_without((N2, N3, N4), [N2, N3], loss) == (N1, N4)
    assert desired_nodes_without((N2, N3, N4), [N2], None) == (N3, N4)
