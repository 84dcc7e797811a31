"""Admissions that a process takes in advance, to spend them without asking.

They are charged at once, as one request of so many. Whatever a process does with them, any period admits at
most what the limit promises and `prefetch` x `rate` more: so much may be out unspent, which a counter of its
own sees to."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore.limiter.algorithms import Charge, evaluate_all, judge
from kvstore.limiter.limit import Algorithm, Limit

LIFE_MS_MAX: Final = 1000
RARE: Final = 4
"""Who asks less often than this in the life of an allowance is asked for each time."""
LAST_PART: Final = 5
"""The next allowance is due when so small a part of the life of one is left."""
GROWTH_MAX: Final = 16
"""An allowance is at most so many times the one before. While one is asked for everybody waits, so few steps
have to lead from the first to what is needed."""


def life_ms(limit: Limit, prefetch: float) -> int:
    """How long an allowance holds, from the moment it was asked for."""
    return min(LIFE_MS_MAX, int(limit.period_ms * prefetch))


def outstanding_limit(limit: Limit, prefetch: float) -> Limit | None:
    """The limit of what all processes together take in the life of an allowance. None: take nothing."""
    most, life = int(limit.rate * prefetch), life_ms(limit, prefetch)
    if most < 2 or life < 1 or limit.algorithm is Algorithm.LEAKY_BUCKET:
        return None
    # Half at once and half by and by: any such time admits the sum.
    return Limit(Algorithm.TOKEN_BUCKET, most // 2, life, most - most // 2, limit.revision)


class Grant(NamedTuple):
    granted: int
    life_ms: int
    state: bytes | None
    outstanding: bytes | None


def grant(
    state: bytes | None, outstanding: bytes | None, now_ms: int, limit: Limit, prefetch: float, wanted: int
) -> Grant:
    """Charge up to `wanted`, and leave at least half of what remains to others. `outstanding` is the state of
    the second counter."""
    bound = outstanding_limit(limit, prefetch)
    if bound is None:
        return Grant(0, 0, state, outstanding)
    count = min(wanted, _free(state, now_ms, limit) // 2, _free(outstanding, now_ms, bound))
    if count < 1:
        return Grant(0, 0, state, outstanding)
    _, judged = evaluate_all([Charge(state, limit, count), Charge(outstanding, bound, count)], now_ms)
    (verdict, charged), (_, taken) = judged
    life = life_ms(limit, prefetch)
    if limit.algorithm is Algorithm.FIXED_WINDOW:
        life = min(life, verdict.reset_ms)
    return Grant(count, life, charged, taken)


def _free(state: bytes | None, now_ms: int, limit: Limit) -> int:
    verdict, _ = judge(state, now_ms, limit)
    return verdict.remaining + 1 if verdict.allowed else 0


class Allowance:
    """What a process holds for one subject, and how much it would use."""

    __slots__ = (
        "_before",
        "_begun_ms",
        "_granted",
        "_life_ms",
        "_low",
        "_low_ms",
        "_now",
        "_since_ms",
        "is_low",
        "left",
        "until_ms",
    )

    def __init__(self, life_ms: int) -> None:
        self.left = 0
        self.until_ms = 0
        self.is_low = True
        """Time to ask for the next one: while this one lasts nobody has to wait for that."""
        self._granted = 0
        self._begun_ms = 0
        self._low = 0
        self._low_ms = 0
        self._life_ms = life_ms
        self._since_ms = 0
        self._now = 0
        self._before = 0

    def spend(self, cost: int, clock_ms: Callable[[], int]) -> bool:
        """Whether what is held covers the request. If not, ask; then `wanted` may be taken along.

        The clock is read after the admissions are taken: a process may be stopped at any point."""
        covered = self.left >= cost
        if covered:
            self.left -= cost
        now_ms = clock_ms()
        self._count(cost, now_ms)
        if now_ms < self.until_ms:
            self.is_low = self.left < self._low or now_ms >= self._low_ms
            return covered
        self.left, self.is_low = 0, True
        return False

    def wanted(self, now_ms: int) -> int:
        """As much as was used in the last life of an allowance, or would be at the pace at which this one was
        used up before its time; 0 for those who are rare."""
        if self._before < RARE:
            return 0
        if now_ms >= self._low_ms:
            return self._before
        used, took_ms = self._granted - self.left, max(1, now_ms - self._begun_ms)
        return max(self._before, min(used * self._life_ms // took_ms, GROWTH_MAX * self._granted))

    def add(self, granted: int, life_ms: int, asked_ms: int, now_ms: int) -> None:
        """Hold what was granted. `asked_ms` is when the request was sent, by the clock of `spend`."""
        self.left = granted
        self.until_ms = asked_ms + life_ms
        self.is_low = False
        self._granted, self._begun_ms = granted, now_ms
        self._low = granted // (2 * LAST_PART)
        # At the end of a fixed window the next one would end no later.
        last_ms = self._life_ms // LAST_PART
        self._low_ms = self.until_ms - (last_ms if life_ms > 2 * last_ms else 0)

    def _count(self, cost: int, now_ms: int) -> None:
        age_ms = now_ms - self._since_ms
        if age_ms >= self._life_ms:
            self._before = self._now if age_ms < 2 * self._life_ms else 0
            self._since_ms, self._now = now_ms, 0
        self._now += cost
