"""Tracks when a replica's applied state was last known to be up to date. That bounds the age of a stale read.

If an index was the shard's commit index at some time, a replica that has applied it has all that was
committed until then.
"""

from kvstore.types import LogIndex, ReplicaId


class Freshness:
    __slots__ = ("_agreed_at", "_pending_commits", "heard_at")

    def __init__(self) -> None:
        self.heard_at = -1.0
        """The last time at which the applied state was known to be up to date, or -1 if it never was."""
        self._pending_commits: list[tuple[LogIndex, float]] = []
        """Commit indexes, each with the time that becomes `heard_at` once it is applied: the newest, and an
        older one, because a busy replica never reaches the newest."""
        self._agreed_at: dict[ReplicaId, float] = {}
        """On a leader: when the latest node heartbeat was sent that each follower has agreed to."""

    def hear(self, commit: LogIndex, at: float, applied: LogIndex) -> None:
        """Record that `commit` was the shard's commit index at the time `at`."""
        if commit > applied:
            self._pending_commits[1:] = [(commit, at)]
        elif at > self.heard_at:
            self.heard_at = at

    def on_applied(self, applied: LogIndex) -> None:
        while self._pending_commits and self._pending_commits[0][0] <= applied:
            self.heard_at = max(self.heard_at, self._pending_commits.pop(0)[1])

    def hear_agreement(self, follower: ReplicaId, sent_at: float) -> list[ReplicaId]:
        """Returns the followers that have agreed to the node heartbeat of that time, or to a later one."""
        self._agreed_at[follower] = sent_at
        return [each for each, at in self._agreed_at.items() if at >= sent_at]

    def forget_agreements(self) -> None:
        self._agreed_at.clear()
