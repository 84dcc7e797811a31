"""Validates an operator's request to move a replica, and computes the shard's new desired nodes."""

from collections.abc import Mapping, Sequence

from kvstore.errors import InvalidArgument
from kvstore.node.meta.cluster_map import JOINING, MEMBER, NodeRecord, is_expected
from kvstore.types import NodeId, ShardId, machine_of


def moved(
    shard: ShardId,
    desired: Sequence[NodeId],
    source: NodeId,
    target: NodeId,
    nodes: Mapping[NodeId, NodeRecord],
) -> tuple[NodeId, ...]:
    """Return `desired` with `target` in place of `source`, or unchanged if that move was already requested.

    Raises: InvalidArgument, if the move is not allowed."""
    if source not in desired and target in desired:
        return tuple(desired)
    if source not in desired:
        raise InvalidArgument(f"shard {shard} is not placed on {source}, but on {', '.join(desired)}")
    if target in desired:
        raise InvalidArgument(f"shard {shard} is already placed on {target}, with {_others(desired, target)}")
    _check_target(target, nodes)
    for node in desired:
        if node != source and machine_of(node) == machine_of(target):
            raise InvalidArgument(f"{node} holds shard {shard}, and is on the same machine as {target}")
        if node != source and node in nodes and nodes[node].host == nodes[target].host != nodes[source].host:
            raise InvalidArgument(
                f"{target} and {node}, which also holds shard {shard}, are both on host "
                f"{nodes[node].host}: they would fail together"
            )
    return tuple(target if node == source else node for node in desired)


def _others(desired: Sequence[NodeId], node: NodeId) -> str:
    return ", ".join(each for each in desired if each != node) or "no other node"


def _check_target(target: NodeId, nodes: Mapping[NodeId, NodeRecord]) -> None:
    record = nodes.get(target)
    if record is None or is_expected(record):
        present = sorted(node for node, each in nodes.items() if each.state == MEMBER)
        raise InvalidArgument(f"there is no node {target} to move to; expected one of {', '.join(present)}")
    if record.state not in (MEMBER, JOINING):
        raise InvalidArgument(f"{target} is {record.state}: it gets no more replicas")
