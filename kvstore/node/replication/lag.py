"""Tracks whether a replica keeps up with what its leader has committed.

Under load every follower is always a few entries behind. So lag is measured in time: the replica takes the
newest commit index as its goal, and lags if it needs more than `LAG_S` to apply it.
"""

import math

LAG_S = 1.0


class Lag:
    __slots__ = ("_goal", "_goal_at", "first_commit", "heard_at", "is_lagging", "newest_commit")

    def __init__(self) -> None:
        self.first_commit = math.inf
        """The first commit index that a leader has sent since the start. A replica that has applied it has
        caught up. Later ones do not count, or writes could keep a node unready for ever."""
        self.newest_commit = 0
        self.heard_at = -math.inf
        """When a leader was last heard."""
        self.is_lagging = False
        self._goal = 0
        self._goal_at = 0.0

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
        is_late = now - self._goal_at > LAG_S
        if applied >= self._goal:
            self.is_lagging &= is_late and applied < self.newest_commit
            self._goal, self._goal_at = self.newest_commit, now
        elif is_late or applied < self.first_commit:
            self.is_lagging = True
