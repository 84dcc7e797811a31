"""Finds chains of replica moves (augmenting paths) by breadth-first search.

If no replica can move directly from an overloaded node A to an underloaded node C, a chain may help: one
shard moves from A to B and another from B to C. The nodes in between keep their number of replicas.
"""

from collections.abc import Callable, Collection, Iterable

import msgspec

from kvstore.types import NodeId, ShardId


class Move(msgspec.Struct, frozen=True):
    shard: ShardId
    source: NodeId
    target: NodeId


def shortest_chain(
    start: NodeId,
    is_goal: Callable[[NodeId], bool],
    steps_from: Callable[[NodeId, Collection[NodeId]], Iterable[tuple[ShardId, NodeId]]],
) -> list[Move] | None:
    """Return the moves of a shortest chain from `start` to a goal, or None if there is no chain.

    `steps_from(node, reached)` yields the possible moves from `node` as (shard, target), and may omit targets
    in `reached`. A shard moves at most once in a chain, so earlier moves cannot invalidate later ones."""
    came_by: dict[NodeId, Move | None] = {start: None}
    frontier = [start]
    while frontier:
        reached = []
        for node in frontier:
            moved = {move.shard for move in _chain_to(node, came_by)}
            for shard, target in steps_from(node, came_by.keys()):
                if target in came_by or shard in moved:
                    continue
                came_by[target] = Move(shard, node, target)
                if is_goal(target):
                    return _chain_to(target, came_by)
                reached.append(target)
        frontier = reached
    return None


def _chain_to(node: NodeId, came_by: dict[NodeId, Move | None]) -> list[Move]:
    chain = []
    move = came_by[node]
    while move is not None:
        chain.append(move)
        move = came_by[move.source]
    return chain[::-1]
