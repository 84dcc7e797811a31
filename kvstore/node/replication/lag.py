"""Tracks whether a replica keeps up with what its shard has committed.

Under load every replica is always a few entries behind. So lag is measured in time, as the *apply delay*: how
long ago the replica learned of the oldest commit that it has not applied. It lags above `LAG_S`.
"""

import math
from collections import deque

LAG_S = 1.0
PRECISION = 0.01
"""Commits that are closer in time than this share of the delay count as one. So a replica that is stuck for a
day remembers only about a thousand."""


class Lag:
    __slots__ = ("delay_s", "first_commit", "heard_at", "is_lagging", "newest_commit", "unapplied")

    def __init__(self) -> None:
        self.first_commit = math.inf
        """The first commit index that a leader has sent since the start. A replica that has applied it has
        caught up. Later ones do not count, or writes could keep a node unready for ever."""
        self.newest_commit = 0
        self.heard_at = -math.inf
        """When a leader was last heard."""
        self.unapplied: deque[tuple[int, float]] = deque()
        """Commit indexes, each with the time of the tick that first saw it."""
        self.delay_s = 0.0
        """The apply delay at the last tick."""
        self.is_lagging = False

    def hear(self, commit: int, now: float) -> None:
        if self.first_commit == math.inf:
            self.first_commit = commit
        self.hear_at_least(commit, now)

    def hear_at_least(self, commit: int, now: float) -> None:
        """Like `hear`, for a lower bound of the leader's commit index."""
        self.heard_at = now
        if commit > self.newest_commit:
            self.newest_commit = commit

    def on_tick(self, applied: int, now: float) -> None:
        unapplied = self.unapplied
        while unapplied and unapplied[0][0] <= applied:
            unapplied.popleft()
        # The age of what was committed before this replica started is unknown, so it counts as old.
        unknown_s = LAG_S if applied < self.first_commit else 0.0
        self.delay_s = now - unapplied[0][1] + unknown_s if unapplied else 0.0
        self.is_lagging = self.delay_s > LAG_S
        if self.newest_commit > (unapplied[-1][0] if unapplied else applied):
            is_close = unapplied and now - unapplied[-1][1] < PRECISION * self.delay_s
            unapplied.append((self.newest_commit, unapplied.pop()[1] if is_close else now))
