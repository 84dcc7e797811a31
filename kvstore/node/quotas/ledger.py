"""Decides how much one shard's leader may add under one quota, without asking the other shards for every
write.

The leader knows its own shard's use exactly. It knows the use of the other shards from its latest *survey*,
in which it asked them all. It admits a write only if the limit has room for both, for the writes that are not
applied yet, and for the new write. Other leaders do the same at the same time. So between two surveys each
admits at most one *step*: its share of the hash tokens, times `SLACK`, times the limit. A larger write needs
a survey of its own.

This bounds how far a quota can be exceeded. Consider the last survey after which a write was admitted. The
use that it saw, plus all that its leader added, is within the limit. It missed at most one step, or one
larger write, in each other shard. The shares add up to 1 however shards split, so the steps add up to at most
`SLACK` times the limit. A change of leader adds nothing, since a new leader must survey first.
"""

from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from kvstore.node.quotas.record import Quota
from kvstore.store.quotas.ops import Refuse
from kvstore.store.quotas.use import NOTHING, Use

SLACK: Final = 0.1
MOVE_SLACK: Final = Use(bytes=16 << 10, keys=100)
"""LMOVE, RENAME and other Redis commands that only move data may exceed a quota by this plus `SLACK` times
its limit, so that a worker can still empty a full database."""


class UseSurvey(NamedTuple):
    number: int
    """A node numbers its surveys in the order in which they begin."""
    others: Use
    """The use in all other shards."""
    applied: Use
    """The value of `QuotaLedger.applied` when the survey began."""


class QuotaLedger:
    def __init__(self, name: str, quota: Quota, share: float) -> None:
        """`share` is this shard's fraction of the hash tokens, or 1 if all keys of the quota are in this
        shard. In the latter case, other shards need not be asked."""
        self.name = name
        self.quota = quota
        self.is_alone = share == 1
        self.admitted = self.applied = NOTHING
        """The growth that was admitted in this term, and the part of it that is applied or has failed."""
        self.survey = UseSurvey(0, NOTHING, NOTHING) if self.is_alone else None
        self.surveyed_at_s = 0.0
        self.is_surveying = False
        self.problem = ""
        """Why the last survey has failed."""
        self._share = share

    def refusal(self, used: Use, growth: Use, is_move: bool = False) -> Refuse | None:
        """Returns a refusal if `growth` exceeds the quota, given the use `used` in this shard. The refusal is
        final only if `is_fresh`, because other shards may have freed space since the survey."""
        assert self.survey is not None
        total = self.survey.others + used
        for unit, limit, added in self._limits(growth):
            spare = getattr(MOVE_SLACK, unit) + int(SLACK * limit) if is_move else 0
            if getattr(total, unit) + added > limit + spare:
                return Refuse(self.name, unit, limit, getattr(total, unit), added)
        return None

    def is_fresh(self, since: int) -> bool:
        """Whether the latest survey began after survey number `since`. Always true if all keys of the quota
        belong to this shard."""
        return self.is_alone or (self.survey is not None and self.survey.number > since)

    def may_admit(self, used: Use, growth: Use, since: int, is_move: bool) -> bool:
        """Whether the write can be admitted now. If not, it must wait for a new survey, or for earlier writes
        to be applied."""
        if self.refusal(used + self.admitted - self.applied, growth, is_move) is not None:
            return False
        return self.is_alone or self.is_within(1.0, growth) or (self.is_fresh(since) and not self._spent)

    def is_within(self, steps: float, growth: Use) -> bool:
        """Whether `growth` plus all that was admitted since the survey fits into `steps` times this shard's
        share of the slack."""
        return all(
            getattr(self._spent, unit) + added <= steps * self._share * SLACK * limit
            for unit, limit, added in self._limits(growth)
        )

    @property
    def _spent(self) -> Use:
        assert self.survey is not None
        return self.admitted - self.survey.applied

    def _limits(self, growth: Use) -> Iterator[tuple[Literal["bytes", "keys"], int, int]]:
        if growth.keys and self.quota.max_keys is not None:
            yield "keys", self.quota.max_keys, growth.keys
        if growth.bytes and self.quota.max_bytes is not None:
            yield "bytes", self.quota.max_bytes, growth.bytes
