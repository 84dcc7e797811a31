"""The next step of a move or rebuild, derived from a configuration."""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.errors import InvalidArgument, Overloaded, Unavailable
from kvstore.node.moves.steps import is_left_out, next_change, next_incarnation, replacement
from kvstore.raft.membership import Change, left_joint, next_configuration
from kvstore.raft.messages import Configuration
from kvstore.types import Incarnation, NodeId, ReplicaId, incarnation_of, node_of
from tests.unit.node.moves.groups import JOINT, LEARNING, NEW, OLD, SWAPPED, THIRD, THREE, group


class Sees:
    """A view in which all replicas are healthy, unless a test overrides it."""

    def __init__(self, *, dead="", slow="", hopeless="", damaged="", full="", me="n2/1") -> None:
        self.me, self.damaged, self.full = ReplicaId(me), damaged.split(), full.split()
        self.dead, self.slow, self.hopeless = dead.split(), slow.split(), hopeless.split()

    def is_connected(self, node: NodeId) -> bool:
        return node not in {each.partition("/")[0] for each in self.dead}

    def is_live(self, replica: ReplicaId) -> bool:
        return replica not in self.dead

    def is_damaged(self, replica: ReplicaId) -> bool:
        return replica in self.damaged

    def is_flawed(self, replica: ReplicaId) -> bool:
        return replica in self.damaged + self.full

    def keeps_pace(self, learner: ReplicaId) -> bool:
        return learner not in self.slow

    def has_timed_out(self, learner: ReplicaId) -> bool:
        return learner in self.hopeless


WELL = Sees()


def desired(names: str) -> tuple[NodeId, ...]:
    return tuple(map(NodeId, names.split()))


def comes(replica: str, removed: str = "") -> Change:
    learner = ReplicaId(replica)
    leaving = tuple(map(ReplicaId, removed.split()))
    return Change(learners=(learner,), removed=leaving, newest=incarnation_of(learner))


def votes(replica: str, removed: str = "") -> Change:
    return Change(voters=(ReplicaId(replica),), removed=tuple(map(ReplicaId, removed.split())))


# ---- moves

MOVING = group("n1/1 n2/1 n3/1", "n4/2")


def test_a_shard_that_is_where_it_should_be_is_left_alone() -> None:
    assert next_change(THREE, desired("n3 n1 n2"), WELL) is None
    assert next_change(THREE, None, WELL) is None


def test_a_new_home_gets_a_learner_of_an_incarnation_that_nobody_had() -> None:
    assert next_change(THREE, desired("n2 n3 n4"), WELL) == comes("n4/2")
    once_more = Configuration(voters=THREE.voters, newest=Incarnation(7))
    assert next_change(once_more, desired("n2 n3 n4"), WELL) == comes("n4/8")


def test_one_at_a_time_and_only_on_reachable_nodes() -> None:
    assert next_change(THREE, desired("n4 n5 n6"), WELL) == comes("n4/2")
    assert next_change(THREE, desired("n4 n5 n6"), Sees(dead="n4/0")) == comes("n5/2")
    assert next_change(MOVING, desired("n4 n5 n6"), Sees(slow="n4/2")) is None


def test_a_learner_that_keeps_pace_votes_for_the_one_that_leaves() -> None:
    assert next_change(MOVING, desired("n2 n3 n4"), Sees(slow="n4/2")) is None
    assert next_change(MOVING, desired("n2 n3 n4"), WELL) == votes("n4/2", "n1/1")


def test_of_several_that_are_to_leave_a_dead_one_goes_first_and_the_leader_last() -> None:
    assert next_change(MOVING, desired("n4 n5 n6"), Sees(dead="n3/1")) == votes("n4/2", "n3/1")
    assert next_change(MOVING, desired("n4 n5 n6"), Sees(me="n1/1")) == votes("n4/2", "n2/1")


def test_an_only_voter_leaves_when_its_successor_votes_beside_it() -> None:
    """Regression: the only voter leads and had no successor to hand over to, so the move never finished."""
    alone = Sees(me="n1/1")
    assert next_change(group("n1/1", "n2/2"), desired("n2"), alone) == votes("n2/2")
    both = group("n1/1 n2/2")
    assert next_change(both, desired("n2"), alone) == Change(removed=(ReplicaId("n1/1"),))
    assert next_change(both, desired("n2"), Sees(me="n1/1", dead="n2/2")) is None


@pytest.mark.parametrize("target", ["n0", "n4"])
def test_a_step_that_may_wait_for_ever_holds_up_no_other_learner(target: str) -> None:
    both = group("n1/1 n2/1 n3/1", " ".join(sorted([f"{target}/2", "n1/3"])))
    wanted = desired(f"n1 n3 {target}")
    rebuild, move = votes("n1/3", "n1/1"), votes(f"{target}/2", "n2/1")
    for flawed, step in {"n3/1": rebuild, "n3/1 n1/3": rebuild, f"{target}/2": rebuild, "n1/3": move}.items():
        assert next_change(both, wanted, Sees(dead="n1/1", damaged=flawed)) == step
        assert next_change(both, wanted, Sees(dead="n1/1", full=flawed)) == step
    assert next_change(both, wanted, Sees(damaged="n1/1 n1/3", full="n1/1 n1/3 n3/1")) == move
    assert next_change(both, wanted, Sees(dead="n1/1", full=f"n1/3 {target}/2")) == rebuild


def test_nobody_leaves_a_shard_that_lacks_voters() -> None:
    assert next_change(group("n1/1 n2/1", "n3/1"), desired("n1 n2 n3"), WELL) == votes("n3/1")
    assert next_change(group("n1/1", ""), desired("n1 n2 n3"), WELL) == comes("n2/2")


def test_nobody_votes_where_a_majority_would_be_missing() -> None:
    assert next_change(MOVING, desired("n2 n3 n4"), Sees(dead="n2/1 n3/1")) is None
    assert next_change(MOVING, desired("n2 n3 n4"), Sees(dead="n4/2")) is None, "nor who is not there itself"


def test_a_learner_that_nobody_wants_leaves() -> None:
    assert next_change(MOVING, desired("n1 n2 n3"), WELL) == Change(removed=(ReplicaId("n4/2"),))
    assert next_change(LEARNING, desired("n2 n3 n4"), WELL) == Change(removed=(NEW,))


def test_a_learner_that_never_answers_is_replaced() -> None:
    assert next_change(MOVING, desired("n2 n3 n4"), Sees(hopeless="n4/2")) == comes("n4/3", "n4/2")


def test_a_joint_group_leaves_that_by_itself() -> None:
    assert next_change(JOINT, desired("n4 n5 n6"), WELL) is None


# ---- rebuilds


def test_a_learner_beside_an_older_voter_of_its_node_comes_for_it_also_without_a_desired_placement() -> None:
    assert next_change(LEARNING, None, WELL) == votes("n1/2", "n1/1")
    assert next_change(LEARNING, desired("n1 n2 n3"), WELL) == votes("n1/2", "n1/1")


def test_without_a_desired_placement_a_learner_of_another_purpose_is_left_alone() -> None:
    assert next_change(MOVING, None, WELL) is None
    assert next_change(group("n1/2 n2/1 n3/1", "n1/1"), None, WELL) is None, "it succeeds nobody"


def test_incarnations_are_compared_as_numbers() -> None:
    assert next_change(group("n1/9 n2/1 n3/1", "n1/10"), None, WELL) == votes("n1/10", "n1/9")


def test_a_lost_voter_is_replaced_by_a_learner_of_the_next_incarnation() -> None:
    assert replacement(THREE, OLD, WELL) == (NEW, comes("n1/2"))


def test_asking_again_names_the_one_that_comes_already() -> None:
    for configuration in (LEARNING, JOINT, SWAPPED):
        assert replacement(configuration, OLD, WELL) == (NEW, None)


def test_a_lost_learner_makes_room_for_the_next() -> None:
    assert replacement(LEARNING, NEW, WELL) == (THIRD, comes("n1/3", "n1/2"))


def test_a_replica_that_never_was_a_member_cannot_be_lost() -> None:
    for stranger in ("n4/1", "n1/7"):
        with pytest.raises(InvalidArgument, match="is not among the shard's members"):
            replacement(THREE, ReplicaId(stranger), WELL)


def test_a_joint_group_has_to_finish_first() -> None:
    with pytest.raises(Overloaded):
        replacement(JOINT, NEW, WELL)


@pytest.mark.parametrize(
    ("voters", "dead", "is_enough"),
    [
        ("n1/1 n2/1 n3/1", "n1/1", True),
        ("n1/1 n2/1 n3/1", "n1/1 n3/1", False),
        ("n1/1 n2/1 n3/1", "n3/1", False),
        ("n1/1 n2/1", "n1/1", False),
        ("n1/1 n2/1 n3/1 n4/1 n5/1", "n1/1 n5/1", True),
        ("n1/1 n2/1 n3/1 n4/1 n5/1", "n4/1 n5/1", False),
    ],
)
def test_a_majority_must_live_without_the_lost_one(voters: str, dead: str, is_enough: bool) -> None:
    if is_enough:
        assert replacement(group(voters), OLD, Sees(dead=dead))[0] == NEW
    else:
        with pytest.raises(Unavailable, match="voters live without n1"):
            replacement(group(voters), OLD, Sees(dead=dead))


# ---- random changes of the desired placement


def test_only_a_configuration_that_is_settled_leaves_anybody_out() -> None:
    assert is_left_out(SWAPPED, OLD)
    assert is_left_out(THREE, ReplicaId("n4/2"))
    for configuration in (THREE, LEARNING, JOINT, Configuration()):
        assert not is_left_out(configuration, OLD), configuration
    assert not is_left_out(JOINT, ReplicaId("n4/2"))


NODES = [NodeId(f"n{number}") for number in range(1, 7)]
PLACEMENTS = st.lists(st.sampled_from(NODES), min_size=3, max_size=3, unique=True)
EVENTS = st.one_of(PLACEMENTS, st.sampled_from(NODES), st.none())
"""A new desired placement, a rebuild request for a node's lost replica, or a step of the leader."""


def applied(configuration: Configuration, change: Change) -> Configuration:
    following = next_configuration(configuration, change)
    return left_joint(following) if following.is_joint else following


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(st.lists(EVENTS, max_size=25))
def test_desired_placements_are_met_without_losing_a_voter_and_no_incarnation_comes_twice(
    events: Sequence[list[NodeId] | NodeId | None],
) -> None:
    configuration, wanted, ever = THREE, desired("n1 n2 n3"), set(THREE.voters)
    for event in (*events, *[None] * 12):
        change: Change | None = None
        if isinstance(event, list):
            wanted = tuple(event)
        elif event is None:
            change = next_change(configuration, wanted, WELL)
        elif any(node_of(member) == event for member in configuration.members()):
            lost = max(
                (member for member in configuration.members() if node_of(member) == event),
                key=incarnation_of,
            )
            change = replacement(configuration, lost, WELL)[1]
        if change is None:
            continue
        assert not ever & set(change.learners), "an incarnation comes twice"
        assert all(incarnation_of(each) == next_incarnation(configuration) for each in change.learners)
        ever |= set(change.learners)
        configuration = applied(configuration, change)
        assert len(configuration.voters) == 3
        assert len(set(map(node_of, configuration.voters))) == 3
    assert sorted(map(node_of, configuration.voters)) == sorted(wanted)
    assert configuration.learners == ()
