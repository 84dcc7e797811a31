"""Orphaned replicas: which node may order their destruction, and when."""

import pytest

from kvstore.node.moves.orphans import ASK_ALL_EVERY, ASK_S, Orphans
from kvstore.raft.membership import Change
from kvstore.types import NodeId, ReplicaId
from kvstore.wire import peer
from tests.support.host_group import N1, N2, N3, SHARD, HostGroup

N4 = NodeId("n4")
STRANGER = ReplicaId("n4/1")
QUESTION = peer.MembershipQuestion(SHARD, STRANGER)


class Asked:
    """n1 leads a shard on n1 to n3. n4 is the node that is ordered to destroy its orphans."""

    def __init__(self) -> None:
        self.group = HostGroup(4, holders=3)
        for node in self.group.nodes.values():
            node.orphans = Orphans(node.host, lambda shard: None, lambda question: None)  # type: ignore[attr-defined]
        self.leader = self.group.lead(N1)
        self.core = self.leader.replica().core
        self.orders = self.group.watch(peer.DestroyReplica)

    def ask(self, question: peer.MembershipQuestion = QUESTION, node: NodeId = N4) -> None:
        for home in (N1, N2, N3):
            self.group.deliver(node, home, question)


@pytest.fixture
def asked() -> Asked:
    return Asked()


def test_the_leader_ends_a_stranger_once_one_more_entry_is_committed(asked: Asked) -> None:
    before = asked.core.commit
    asked.ask()
    asked.group.run_until(lambda: bool(asked.orders))
    assert asked.orders == [peer.DestroyReplica(SHARD, STRANGER)]
    assert asked.core.commit == before + 1


def test_without_a_quorum_nobody_ends(asked: Asked) -> None:
    """A deposed leader's configuration may be older than the replica that asks."""
    for home in (N2, N3):
        asked.group.network.cut |= {(home, N1), (N1, home)}
    asked.ask()
    asked.group.run(8.0)
    asked.group.network.cut.clear()
    asked.group.run(3.0)
    assert asked.orders == []


def test_a_member_is_not_ended(asked: Asked) -> None:
    asked.ask(peer.MembershipQuestion(SHARD, ReplicaId("n2/1")), N2)
    asked.group.run(1.0)
    assert asked.orders == []


def test_nobody_asks_for_another_node(asked: Asked) -> None:
    asked.ask(QUESTION, N2)
    asked.group.run(1.0)
    assert asked.orders == []


def test_a_member_that_comes_meanwhile_is_not_ended(asked: Asked) -> None:
    replica = asked.leader.replica()
    replica.core.propose_configuration(Change(learners=(STRANGER,)))
    asked.leader.host.mark_dirty(replica)
    asked.ask()
    asked.group.run(1.0)
    assert STRANGER in asked.core.configuration.learners
    assert asked.orders == []


def test_only_a_replica_that_hears_no_leader_asks(asked: Asked) -> None:
    questions = asked.group.watch(peer.MembershipQuestion)
    for node in asked.group.nodes.values():
        node.orphans.start()  # type: ignore[attr-defined]
    asked.group.run(3.0)
    assert questions == []
    asked.group.part(N3)
    asked.group.run(4.0)
    assert {question.replica for question in questions} == {"n3/1"}


def test_now_and_then_a_replica_asks_everybody(asked: Asked) -> None:
    """Both the replica's own configuration and the cluster map may lack the current leader."""
    targets: set[NodeId] = set()

    def look(sender: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
        if isinstance(message, peer.MembershipQuestion):
            targets.add(target)
        return message

    asked.group.network.sift = look
    asked.group.network.cut |= {(home, N3) for home in (N1, N2)}
    asked.group[N3].orphans.start()  # type: ignore[attr-defined]
    asked.group.run(5.0)
    assert targets == {N1, N2}
    asked.group.run(ASK_ALL_EVERY * ASK_S)
    assert targets == {N1, N2, N4}


def test_a_replica_that_knows_that_it_is_out_asks_and_hides_no_later_leader(asked: Asked) -> None:
    replica, node = asked.leader.replica(), asked.group[N3]
    replica.core.propose_configuration(Change(removed=(ReplicaId("n3/1"),)))
    asked.leader.host.mark_dirty(replica)
    asked.group.run_until(lambda: node.replica().is_left_out)
    # The last leader that the replica knew must not hide the current leader.
    node.replica().core.leader = ReplicaId("n2/1")
    assert node.router.leader_node(SHARD) is None
    node.router.hear_leader(SHARD, N1)
    assert node.router.leader_node(SHARD) == N1
    node.orphans.start()  # type: ignore[attr-defined]
    asked.group.run_until(lambda: bool(asked.orders))
    assert asked.orders == [peer.DestroyReplica(SHARD, ReplicaId("n3/1"))]
