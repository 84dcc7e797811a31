"""How a leader drives its shard from one configuration to the next."""

import pytest

from kvstore.node.moves.driver import ADDING_MAX, LEARNER_TIMEOUT_S, Moves
from kvstore.node.replication.limits import ReplicaLimits
from kvstore.raft.membership import Change
from kvstore.raft.messages import Configuration
from kvstore.types import NodeId, ReplicaId, ShardId, node_of
from tests.support.host_group import N1, N2, N3, HostGroup

N4, N5 = NodeId("n4"), NodeId("n5")


class Moving:
    """Shards on n1 to n3, led by n1. n4 and n5 have empty replicas that are not members yet."""

    def __init__(self, shards: int = 1, *, is_hosted: bool = True, why_not: str = "") -> None:
        """`why_not` holds up each promotion."""
        self.group = HostGroup(5, shards, holders=3)
        self.desired: tuple[NodeId, ...] | None = None
        for node in self.group.nodes.values():
            Moves(
                node.host,
                lambda shard: self.desired,
                lambda node=node: node.host.peers,
                lambda _replica, change, _desired: why_not if change.voters else "",
            ).start()
        for name in (N4, N5) if is_hosted else ():
            for shard in range(shards):
                self.group[name].add_replica(shard, Configuration(), ReplicaLimits())
        self.group.lead(N1, *range(shards))

    def let_in(self, *names: NodeId, shard: int = 0) -> None:
        leader = self.group[N1]
        learners = tuple(ReplicaId(f"{name}/1") for name in names)
        leader.replica(shard).core.propose_configuration(Change(learners=learners))
        leader.host.mark_dirty(leader.replica(shard))

    def configuration(self, shard: int = 0) -> Configuration:
        leader = self.group.leader(shard)
        return Configuration() if leader is None else leader.replica(shard).core.configuration

    def voters(self) -> list[NodeId]:
        configuration = self.configuration()
        return [] if configuration.is_joint else sorted(map(node_of, configuration.voters))


@pytest.fixture
def moving() -> Moving:
    return Moving()


def test_two_that_learn_at_a_time_do_not_hold_each_other_up(moving: Moving) -> None:
    moving.desired = (N1, N4, N5)
    moving.let_in(N4, N5)
    moving.group.run_until(lambda: moving.voters() == [N1, N4, N5], 10.0)


def test_a_leader_that_is_to_leave_hands_over_first(moving: Moving) -> None:
    moving.desired = (N2, N3, N4)
    moving.let_in(N4)
    moving.group.run_until(lambda: moving.voters() == [N2, N3, N4], 10.0)
    leader = moving.group.leader()
    assert leader is not None
    assert leader.name != N1


@pytest.mark.slow
def test_a_learner_that_never_answers_makes_room_for_another() -> None:
    moving = Moving(is_hosted=False)
    moving.desired = (N2, N3, N4)
    moving.let_in(N4)
    moving.group.run(LEARNER_TIMEOUT_S - 5)
    assert moving.configuration().learners == ("n4/1",)
    moving.group.run_until(lambda: moving.configuration().learners == ("n4/2",), 10.0)
    assert moving.voters() == [N1, N2, N3]


@pytest.mark.slow
def test_a_node_that_is_away_is_waited_for() -> None:
    moving = Moving(is_hosted=False)
    moving.desired = (N2, N3, N4)
    moving.let_in(N4)
    moving.group[N4].stop()
    moving.group.run(LEARNER_TIMEOUT_S + 5)
    assert moving.configuration().learners == ("n4/1",)


def test_a_learner_that_is_being_compared_does_not_hold_up_the_next_shard():
    moving = Moving(shards=4, why_not="the voters are being scrubbed")
    for shard in range(ADDING_MAX):
        moving.let_in(N4, shard=shard)
    moving.desired = (N1, N2, N4)
    moving.group.run_until(lambda: all(moving.configuration(shard).learners for shard in range(4)), 10.0)


@pytest.mark.slow
def test_a_node_brings_few_shards_on_their_way_at_a_time() -> None:
    moving = Moving(shards=4, is_hosted=False)
    moving.desired = (N2, N3, N4)
    moving.group.run(5.0)
    learning = [shard for shard in range(4) if moving.configuration(ShardId(shard)).learners]
    assert len(learning) == ADDING_MAX
    moving.group[N4].stop()
    moving.desired = (N2, N3, N5)
    moving.group.run_until(lambda: any("n5" in str(moving.configuration(shard)) for shard in range(4)))
