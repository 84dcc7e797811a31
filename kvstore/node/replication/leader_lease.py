"""The leader lease: the time in which no other leader can be elected (Raft thesis 6.4.1).

The leader confirms its leadership in numbered *rounds* of messages. A voter that answers a round votes for no
other leader for a while. So once a quorum has answered a round, the lease counts from the time at which that
round was sent, not from the arrival of the answers.

Each message says for how long its receiver must keep that *promise*, even if its link to the leader goes
down. That time covers every lease that can result from the rounds sent so far. A promise delays the failover
(`failover.py`), so the leader asks only for short leases, and only while calls are using them.
"""

import math
from collections.abc import Container
from typing import NamedTuple

from kvstore.raft import Core, quorum
from kvstore.types import NodeId, node_of

IN_USE_S = 0.5
"""A lease is renewed for this long after a call has wanted it."""
OVERLAP_S = 0.05
"""The least time by which a lease outlasts the heartbeat that is to renew it."""
SLOWEST_PACE = 0.9
"""The lowest rate of a leader's clock, relative to a voter's, at which a lease is safe."""


class Round(NamedTuple):
    left_at: float
    lease_s: float
    """How long the lease lasts if a quorum answers this round. It is 0 if the round asks for no lease."""


class LeaderLease:
    __slots__ = ("_asked_until", "_round_s", "in_use_until", "newest_round", "unanswered", "until")

    def __init__(self) -> None:
        self.until = 0.0
        self.newest_round = 0
        """The number of the latest round sent in this term."""
        self.unanswered: dict[int, Round] = {}
        """The rounds that no quorum has answered yet, by number."""
        self.in_use_until = 0.0
        self._asked_until = 0.0
        """The latest end of any round's lease, plus the margin for clock drift. It never decreases."""
        self._round_s = 0.0
        """How long a quorum has lately taken to answer."""

    def end(self) -> None:
        self.until = 0.0

    def begin_term(self) -> None:
        self.end()
        self.newest_round = 0
        self.unanswered.clear()

    def use(self, now: float) -> bool:
        """Record that a call wants the lease. Return True if it was not in use."""
        was_unused = now >= self.in_use_until
        self.in_use_until = now + IN_USE_S
        return was_unused

    def needed_s(self, now: float, renewal_s: float) -> float:
        """How long a lease must be to last until its renewal, which is sent `renewal_s` later, has been
        answered. Returns 0 while the lease is not in use."""
        return renewal_s + max(OVERLAP_S, 2 * self._round_s) if now < self.in_use_until else 0.0

    def round_left(self, number: int, now: float, lease_s: float) -> None:
        """Record a round before it is sent. Call it once per round, or old answers would extend the lease."""
        self.newest_round = number
        self.unanswered[number] = Round(now, lease_s)
        self._asked_until = max(self._asked_until, now + lease_s / SLOWEST_PACE)

    def promise_ms(self, now: float) -> int:
        """For how long a message must ask its receiver to elect no other leader. That covers the leases of
        all earlier rounds, because an answer to the message confirms those too."""
        return math.ceil((self._asked_until - now) * 1000) if now < self._asked_until else 0

    def extend(self, core: Core, now: float, vouched: Container[NodeId] | None) -> float | None:
        """Extend the lease by the rounds that a quorum has newly answered, and return when the latest of them
        was sent. `vouched` are the nodes whose election timeout is known to outlast the lease. Only their
        answers count towards it; None means all nodes."""
        newest_at = None
        for number in [number for number in self.unanswered if number <= core.confirmed_round]:
            newest_at, lease_s = self.unanswered.pop(number)
            self._round_s = max(now - newest_at, self._round_s / 2)
            if lease_s and (vouched is None or _is_vouched_for(core, number, vouched)):
                self.until = max(self.until, newest_at + lease_s)
        return newest_at


def _is_vouched_for(core: Core, number: int, vouched: Container[NodeId]) -> bool:
    """Whether a quorum has answered round `number`, counting only the nodes in `vouched`: those whose
    election timeout is known to outlast the lease."""
    return all(
        quorum.agreed([each.round if node_of(each.replica) in vouched else 0 for each in voters]) >= number
        for voters in (core.voter_progress, core.outgoing_progress)
        if voters
    )
