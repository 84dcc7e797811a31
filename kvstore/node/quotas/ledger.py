"""What one shard's leader may admit under one quota, in one term.

The leader knows its own shard's use exactly, and that of the others from its latest *survey*. It admits a
write only if that fits beside both, and beside the writes that are not applied yet. Other leaders do the same
at the same time. So between two surveys each admits at most a *step*: its share of the hash tokens, times
`SLACK`, times the limit. A larger write needs a survey of its own.

Take the last survey on which anything was admitted. All that it saw, and all that its leader added, fits into
the limit. What it missed is at most one step, or one larger write, for each other shard. The shares add up
to 1 however shards split, and a new leader begins without a survey. That is the slack.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, Literal, NamedTuple

from kvstore.node.quotas.record import Quota
from kvstore.store.quotas.ops import Refuse
from kvstore.store.quotas.use import NOTHING, Use

SLACK: Final = 0.1
MOVE_SLACK: Final = Use(bytes=16 << 10, keys=100)
"""Redis' moves may exceed a quota by this and by `SLACK`, so that a worker can drain a full database."""


class Survey(NamedTuple):
    number: int
    """Surveys are numbered when they begin."""
    others: Use
    """The use in all other shards."""
    applied: Use
    """`Ledger.applied` when it began."""


class Ledger:
    def __init__(self, name: str, quota: Quota, share: float) -> None:
        """`share` is 1 if all keys of the quota are in this shard. It then needs no survey."""
        self.name = name
        self.quota = quota
        self.is_alone = share == 1
        self.admitted = self.applied = NOTHING
        """The growth that was admitted in this term, and the part of it that is applied or has failed."""
        self.survey = Survey(0, NOTHING, NOTHING) if self.is_alone else None
        self.surveyed_at_s = 0.0
        self.is_surveying = False
        self.problem = ""
        """Why the last survey has failed."""
        self._share = share

    def refusal(self, used: Use, growth: Use, is_move: bool = False) -> Refuse | None:
        """`used` is the use in this shard. The answer is final only if `is_fresh`."""
        assert self.survey is not None
        total = self.survey.others + used
        for unit, limit, added in self._limits(growth):
            spare = getattr(MOVE_SLACK, unit) + int(SLACK * limit) if is_move else 0
            if getattr(total, unit) + added > limit + spare:
                return Refuse(self.name, unit, limit, getattr(total, unit), added)
        return None

    def is_fresh(self, since: int) -> bool:
        """Whether the survey began after the one with the number `since`."""
        return self.is_alone or (self.survey is not None and self.survey.number > since)

    def may_admit(self, used: Use, growth: Use, since: int, is_move: bool) -> bool:
        """False means that the write must wait for a survey, or for earlier writes."""
        if self.refusal(used + self.admitted - self.applied, growth, is_move) is not None:
            return False
        return self.is_alone or self.is_within(1.0, growth) or (self.is_fresh(since) and not self._spent)

    def is_within(self, steps: float, growth: Use) -> bool:
        """Whether the growth since the survey, with this one, is at most so many steps."""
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
