"""Detects retried cache puts at a shard's leader, so that a late duplicate cannot bring back an old value.

The leader remembers recent puts by session and sequence number. It divides its term into epochs, and
remembers all puts of the current and the previous epoch. A client that may retry a put sends along the newest
epoch that it knew when it first sent the put. If the leader still remembers that epoch, the put is applied
exactly once. Otherwise the put is rejected as too old.
"""

from enum import Enum
from typing import Final

EPOCH_BITS: Final = 32
"""The low bits of an epoch number count the epochs within a term. The high bits are the term."""


class PutStatus(Enum):
    NEW = "new"
    REPEATED = "repeated"
    TOO_OLD = "too old"
    """The put is too old: the leader cannot know whether it or a previous leader has applied it."""


class RecentPuts:
    """The recent puts of one shard, during one term of its leader."""

    def __init__(self, term: int, puts_max: int) -> None:
        """`puts_max` is the number of puts per epoch, so up to twice as many are remembered."""
        self.term = term
        self.epoch = term << EPOCH_BITS
        self._puts_max = puts_max
        self._first_epoch = self.epoch
        self._seen: set[tuple[bytes, int]] = set()
        self._seen_before: set[tuple[bytes, int]] = set()
        """The puts of the previous epoch."""

    def record(self, session: bytes, sequence: int, since: int | None) -> PutStatus:
        """Records a put that was first sent in the epoch `since`. With None, the put's age is not checked."""
        if since is not None and not max(self._first_epoch, self.epoch - 1) <= since <= self.epoch:
            return PutStatus.TOO_OLD
        identity = session, sequence
        if identity in self._seen or identity in self._seen_before:
            return PutStatus.REPEATED
        if len(self._seen) >= self._puts_max:
            self._seen, self._seen_before = set(), self._seen
            self.epoch += 1
        self._seen.add(identity)
        return PutStatus.NEW
