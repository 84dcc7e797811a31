"""Adds up what the nodes report of each other's lag (`node/disk/log_needs.py`)."""

from collections import Counter
from collections.abc import Container

from kvstore.base.encoding.cluster_status import Behind
from kvstore.node.safety import Statuses
from kvstore.types import NodeId


def behind(statuses: Statuses, down: Container[NodeId] = ()) -> list[Behind]:
    """Return the nodes that are behind. A node in `down` never counts as catching up, even if the estimate of
    what it lacks has shrunk."""
    now, earlier = Counter[NodeId](), Counter[NodeId]()
    for status in statuses.values():
        for lack in status.lacks:
            now[NodeId(lack.node)] += lack.byte_count
            earlier[NodeId(lack.node)] += lack.earlier_bytes
    return [
        Behind(node, now[node], now[node] < earlier[node] and node not in down)
        for node in sorted(now)
        if now[node] > 0
    ]
