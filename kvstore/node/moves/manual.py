"""The wish for a move by hand: one replica of a shard is to go from one node to another."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvstore.errors import InvalidArgument
from kvstore.node.meta.cluster_map import JOINING, MEMBER, NodeRecord, is_expected
from kvstore.types import NodeId, ShardId


def moved(
    shard: ShardId,
    homes: Sequence[NodeId],
    source: NodeId,
    target: NodeId,
    nodes: Mapping[NodeId, NodeRecord],
) -> tuple[NodeId, ...]:
    """The homes of `shard` with `target` in the place of `source`; unchanged if that is so already.

    Raises: InvalidArgument, which says what was expected.
    """
    if source not in homes and target in homes:
        return tuple(homes)
    if source not in homes:
        raise InvalidArgument(f"{source} is no home of shard {shard}: {', '.join(homes)} are")
    if target in homes:
        raise InvalidArgument(f"{target} is a home of shard {shard} already, with {_others(homes, target)}")
    _check_target(target, nodes)
    for home in homes:
        if home != source and home in nodes and nodes[home].host == nodes[target].host != nodes[source].host:
            raise InvalidArgument(
                f"{target} and {home}, another home of shard {shard}, are both on host {nodes[home].host}: "
                "they would fail together"
            )
    return tuple(target if home == source else home for home in homes)


def _others(homes: Sequence[NodeId], node: NodeId) -> str:
    return ", ".join(home for home in homes if home != node) or "nobody else"


def _check_target(target: NodeId, nodes: Mapping[NodeId, NodeRecord]) -> None:
    record = nodes.get(target)
    if record is None or is_expected(record):
        present = sorted(node for node, each in nodes.items() if each.state == MEMBER)
        raise InvalidArgument(f"there is no node {target} to move to; expected one of {', '.join(present)}")
    if record.state not in (MEMBER, JOINING):
        raise InvalidArgument(f"{target} is {record.state}: it gets no more replicas")
