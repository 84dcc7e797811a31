"""The consistent-hash ring, which gives each shard an order of preference among the nodes.

Each node has `weight x virtual_nodes` points on a circle of hash tokens. A shard prefers the nodes in
clockwise order from its own token. Adding or removing a node never changes the order of the other nodes.
With the circle cut open, two points for each node, and shards A and B:

    --A--n2----n1--------n3--B--n1--n3--n2------>     A prefers n2 n1 n3,    B prefers n1 n3 n2
    --A--n2----n1---n4---n3--B--n1--n3--n2--n4-->     A prefers n2 n1 n4 n3, B prefers n1 n3 n2 n4

With three replicas, the new node n4 takes one of A from n3, and B stays. Under `hash % nodes` most would
move. Many points for each node (*virtual nodes*) even out the arcs, and spread a lost node's shards widely.

The ring places shards, not keys (`hashing.py`), and only proposes: `planner.py` passes over a node that has
its share already, or that would put too many replicas on one machine or into one zone.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator

import msgspec

from kvstore.placement.hashing import token_of_name
from kvstore.types import NodeId, Token


class Member(msgspec.Struct, frozen=True):
    """A node that may hold replicas."""

    node: NodeId
    host: str
    """The machine that the node runs on. Nodes on the same machine fail together."""
    zone: str = ""
    weight: float = 1.0
    is_leaving: bool = False
    """The node is being drained or is considered dead, so its replicas should move to other nodes."""


class Ring:
    def __init__(self, members: Iterable[Member], virtual_nodes: int) -> None:
        points = sorted(
            (token_of_name(f"{member.node}#{number}"), member.node)
            for member in members
            for number in range(max(1, round(member.weight * virtual_nodes)))
        )
        self._tokens = [token for token, _ in points]
        self._owners = [node for _, node in points]
        self._points: dict[NodeId, list[int]] = {}
        """The indexes of each node's points in `_owners`, ascending."""
        for at, node in enumerate(self._owners):
            self._points.setdefault(node, []).append(at)

    def walk(self, token: Token) -> Iterator[NodeId]:
        """Yield every node once, in clockwise order from `token`."""
        first = bisect_left(self._tokens, token)
        met: set[NodeId] = set()
        for points in (range(first, len(self._owners)), range(first)):
            for at in points:
                node = self._owners[at]
                if node not in met:
                    met.add(node)
                    yield node
                    if len(met) == len(self._points):
                        return

    def sort(self, token: Token, nodes: Collection[NodeId]) -> Iterator[NodeId]:
        """Yield `nodes` in the order of `walk`. A small subset is sorted instead of walking the ring."""
        if len(nodes) * _WALK_WORTH > len(self._points):
            return (node for node in self.walk(token) if node in nodes)
        first = bisect_left(self._tokens, token)
        return iter(sorted(nodes, key=lambda node: self._steps_to(node, first)))

    def rank(self, token: Token, node: NodeId) -> int:
        """Count the nodes that `walk` yields before `node`."""
        first = bisect_left(self._tokens, token)
        last = first + self._steps_to(node, first)
        passed = set(self._owners[first:last])
        if last > len(self._owners):
            passed.update(self._owners[: last - len(self._owners)])
        return len(passed)

    def _steps_to(self, node: NodeId, first: int) -> int:
        """Count the points on the ring from index `first` to the node's next point."""
        points = self._points[node]
        at = bisect_left(points, first)
        return points[at] - first if at < len(points) else points[0] + len(self._owners) - first


_WALK_WORTH = 8
"""If more than 1/8 of the nodes are wanted, `sort` walks the ring, which is then faster than sorting."""
