"""Manual changes of a desired placement: which are accepted, and which are refused and why."""

import pytest

from kvstore.errors import InvalidArgument
from kvstore.node.meta.cluster_map import DRAINING, JOINING, MEMBER, REMOVED, NodeRecord
from kvstore.node.moves.manual import moved
from kvstore.types import NodeId, ShardId

N1, N2, N3, N4 = (NodeId(f"n{number}") for number in range(1, 5))
DESIRED_NODES = (N2, N1, N3)


def record(host: str, state: str = MEMBER, directory: str = "ab") -> NodeRecord:
    return NodeRecord(directory, "p:1", "c:1", host, "", 1.0, "0.9.0", 8, state)


NODES = {N1: record("h1"), N2: record("h2"), N3: record("h3"), N4: record("h4")}


def move(source: NodeId, target: NodeId, target_record: NodeRecord | None = None) -> tuple[NodeId, ...]:
    nodes = NODES if target_record is None else NODES | {target: target_record}
    return moved(ShardId(3), DESIRED_NODES, source, target, nodes)


def test_the_new_home_takes_the_old_one_s_place() -> None:
    assert move(N1, N4) == (N2, N4, N3)
    assert move(N2, N4) == (N4, N1, N3), "also as the preferred leader"


def test_asking_again_changes_nothing() -> None:
    assert move(N4, N1) == DESIRED_NODES


@pytest.mark.parametrize(
    ("source", "target", "target_record", "refusal"),
    [
        (N4, "n9", None, "shard 3 is not placed on n4, but on n2, n1, n3"),
        (N1, N3, None, "shard 3 is already placed on n3, with n2, n1"),
        (N1, "n9", None, "there is no node n9 to move to; expected one of n1, n2, n3, n4"),
        (N1, "n9", record("h9", JOINING, ""), "there is no node n9 to move to"),
        (N1, N4, record("h4", DRAINING), "n4 is draining: it gets no more replicas"),
        (N1, N4, record("h4", REMOVED), "n4 is removed: it gets no more replicas"),
        (N1, N4, record("h3"), "n4 and n3, which also holds shard 3, are both on host h3"),
    ],
)
def test_what_cannot_be_is_refused(
    source: NodeId, target: NodeId, target_record: NodeRecord | None, refusal: str
) -> None:
    with pytest.raises(InvalidArgument) as refused:
        move(source, target, target_record)
    assert refusal in refused.value.detail


def test_nodes_of_one_host_may_take_each_other_s_place() -> None:
    assert move(N3, N4, record("h3")) == (N2, N1, N4)
