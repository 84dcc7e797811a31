"""The leader lease: the time in which no other leader can be elected (Raft thesis 6.4.1).

The leader confirms its leadership in numbered *rounds* of messages. A voter that answers a round votes for no
other leader for a while. So once a quorum has answered a round, the lease counts from the time at which that
round was sent, not from the arrival of the answers.
"""

from __future__ import annotations

from collections.abc import Container

from kvstore.core.raft import Core, quorum
from kvstore.types import NodeId, node_of


class LeaderLease:
    __slots__ = ("newest_round", "unanswered", "until")

    def __init__(self) -> None:
        self.until = 0.0
        self.newest_round = 0
        """The number of the latest round sent in this term."""
        self.unanswered: dict[int, float] = {}
        """Send times of the rounds that no quorum has answered yet, by round number."""

    def end(self) -> None:
        self.until = 0.0

    def begin_term(self) -> None:
        self.end()
        self.newest_round = 0
        self.unanswered.clear()

    def round_left(self, number: int, now: float) -> None:
        """Record that a round was sent. Call it once per round, or old answers would extend the lease."""
        self.newest_round = number
        self.unanswered[number] = now

    def extend(self, core: Core, lease_s: float, vouched: Container[NodeId] | None) -> float | None:
        """Extend the lease by the rounds that a quorum has newly answered, and return when the latest of them
        was sent. `vouched` are the nodes whose election timeout is known to outlast the lease. Only their
        answers count towards it; None means all nodes."""
        newest_at = None
        for number in [number for number in self.unanswered if number <= core.confirmed_round]:
            left_at = newest_at = self.unanswered.pop(number)
            if vouched is None or _is_vouched_for(core, number, vouched):
                self.until = max(self.until, left_at + lease_s)
        return newest_at


def _is_vouched_for(core: Core, number: int, vouched: Container[NodeId]) -> bool:
    """Whether a quorum has answered round `number`, counting only the nodes in `vouched`: those whose
    election timeout is known to outlast the lease."""
    return all(
        quorum.agreed([each.round if node_of(each.replica) in vouched else 0 for each in voters]) >= number
        for voters in (core.voter_progress, core.outgoing_progress)
        if voters
    )
