"""Dates a message by its receiver's clock, so that the age of a stale read includes the time on the link.

Each heartbeat carries its sender's monotonic clock. Adding the time since its arrival gives a lower bound of
what that clock reads now. The clocks need not agree, only run at nearly the same rate.
"""

from typing import Final

from kvstore.node.replication.leader_lease import SLOWEST_PACE
from kvstore.types import NodeId

NEVER: Final = -1.0
"""The date of a message that proves nothing about how current its receiver is."""


class PeerClocks:
    def __init__(self) -> None:
        self._offsets_s: dict[NodeId, float] = {}

    def hear(self, node: NodeId, clock_s: float, now: float) -> None:
        self._offsets_s[node] = clock_s - now * SLOWEST_PACE

    def forget(self, node: NodeId) -> None:
        """The node may have restarted with another clock."""
        self._offsets_s.pop(node, None)

    def date_for(self, node: NodeId, now: float, then: float) -> float:
        """The least that the node's clock can have read when this one read `then`."""
        offset_s = self._offsets_s.get(node)
        if offset_s is None or then == NEVER:
            return NEVER
        return offset_s + now * SLOWEST_PACE - (now - then) / SLOWEST_PACE
