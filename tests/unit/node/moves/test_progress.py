from kvstore.base.encoding.cluster_status import Move
from kvstore.node.moves.progress import moves_of
from kvstore.types import LogIndex, NodeId, ReplicaId, ShardId, Term
from kvstore.wire.peer import LedShard, SnapshotFetch

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))


def led(learners: str = "", match: int = 0) -> LedShard:
    members = tuple(map(ReplicaId, learners.split()))
    voters = (ReplicaId("n1/1"), ReplicaId("n2/1"), ReplicaId("n3/1"))
    matches = tuple((member, LogIndex(match)) for member in members)
    return LedShard(ShardId(3), Term(2), voters[0], voters, members, matches, LogIndex(9), 4)


def nothing(node: NodeId) -> None:
    return None


def test_a_shard_at_home_has_none() -> None:
    assert moves_of(led(), (N3, N2, N1), nothing) == []
    assert moves_of(led(), None, nothing) == []


def test_a_new_replica_is_reported_with_the_one_it_replaces() -> None:
    assert moves_of(led(), (N3, N4, N5), nothing) == [Move(N1, N4, "waiting"), Move(N2, N5, "waiting")]


def test_each_step_is_reported() -> None:
    desired = (N2, N3, N4)
    assert moves_of(led("n4/2"), desired, nothing) == [Move(N1, N4, "copying")]
    assert moves_of(led("n4/2"), desired, lambda node: SnapshotFetch(3, 5, 20, 900)) == [
        Move(N1, N4, "copying", 5, 20, 900)
    ]
    assert moves_of(led("n4/2", 7), desired, lambda node: SnapshotFetch(3, 5, 20, 900)) == [
        Move(N1, N4, "catching up")
    ]


def test_a_rebuild_is_a_move_to_the_same_node() -> None:
    assert moves_of(led("n1/2"), None, nothing) == [Move(N1, N1, "copying")]


def test_a_shard_may_get_a_voter_more() -> None:
    assert moves_of(led("n4/2"), (N1, N2, N3, N4), nothing) == [Move(None, N4, "copying")]
