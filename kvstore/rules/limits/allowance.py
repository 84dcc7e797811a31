"""Allowances: admissions that a process takes in advance and then spends without asking the cluster.

An allowance is charged when it is taken, as one request of that cost. Because it is spent later, a period may
admit up to `prefetch` x `rate` more than the limit. A second counter, of outstanding admissions, enforces
that bound.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvstore.rules.limits.algorithms import Charge, evaluate_all, unspent
from kvstore.rules.limits.limit import Algorithm, Limit

LIFE_MS_MAX: Final = 1000
RARE: Final = 4
"""The least demand, per lifetime of an allowance, that earns one. Below it, the cluster checks each
request."""
LAST_PART: Final = 5
"""The next allowance is requested when 1 / LAST_PART of the life of the current one is left."""
GROWTH_MAX: Final = 16
"""An allowance is at most this many times the previous one. The factor is high because requests wait while an
allowance is fetched, so the size must reach the demand in few steps."""


def life_ms(limit: Limit, prefetch: float) -> int:
    """How long an allowance is valid, counted from the moment it was requested."""
    return min(LIFE_MS_MAX, int(limit.period_ms * prefetch))


def outstanding_limit(limit: Limit, prefetch: float) -> Limit | None:
    """Return the limit on what all processes together may take in advance during one allowance's lifetime.
    None if `limit` and `prefetch` permit no allowances."""
    most, life = int(limit.rate * prefetch), life_ms(limit, prefetch)
    if most < 2 or life < 1 or limit.algorithm is Algorithm.LEAKY_BUCKET:
        return None
    # Half as the burst and half as the refill: any interval of length `life` admits at most `most`.
    return Limit(Algorithm.TOKEN_BUCKET, most // 2, life, most - most // 2, limit.revision)


class Allotment(NamedTuple):
    granted: int
    life_ms: int
    state: bytes | None
    outstanding: bytes | None


def allot(
    state: bytes | None, outstanding: bytes | None, now_ms: int, limit: Limit, prefetch: float, wanted: int
) -> Allotment:
    """Charges an allowance of up to `wanted`, leaving at least half of the remaining capacity to other
    callers. `outstanding` is the state of the counter that `outstanding_limit` bounds."""
    bound = outstanding_limit(limit, prefetch)
    if bound is None:
        return Allotment(0, 0, state, outstanding)
    count = min(wanted, unspent(state, now_ms, limit) // 2, unspent(outstanding, now_ms, bound))
    if count < 1:
        return Allotment(0, 0, state, outstanding)
    _, evaluated = evaluate_all([Charge(state, limit, count), Charge(outstanding, bound, count)], now_ms)
    (verdict, charged), (_, taken) = evaluated
    life = life_ms(limit, prefetch)
    if limit.algorithm is Algorithm.FIXED_WINDOW:
        life = min(life, verdict.reset_ms)
    return Allotment(count, life, charged, taken)


@dataclass(slots=True, eq=False)
class Allowance:
    """The admissions that a process holds for one subject, and an estimate of the subject's demand."""

    _life_ms: int
    left: int = 0
    until_ms: int = 0
    is_low: bool = True
    """Whether to request the next allowance now, so that it arrives before this one runs out."""
    _granted: int = 0
    _begun_ms: int = 0
    _low: int = 0
    _low_ms: int = 0
    _since_ms: int = 0
    _now: int = 0
    _before: int = 0

    def spend(self, cost: int, clock_ms: Callable[[], int]) -> bool:
        """Spends `cost` if the allowance covers it. On False, the caller must check with the cluster.

        The clock is read after the admissions are subtracted, because the process may be paused at any point,
        and must not spend an expired allowance afterwards."""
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
        """The size of the next allowance: the demand during the previous life span, or more if the current
        allowance is running out early. 0 if the demand is below `RARE`."""
        if self._before < RARE:
            return 0
        if now_ms >= self._low_ms:
            return self._before
        used, took_ms = self._granted - self.left, max(1, now_ms - self._begun_ms)
        return max(self._before, min(used * self._life_ms // took_ms, GROWTH_MAX * self._granted))

    def add(self, granted: int, life_ms: int, asked_ms: int, now_ms: int) -> None:
        """Replaces the allowance. `asked_ms` is when its request was sent, by the clock given to `spend`."""
        self.left = granted
        self.until_ms = asked_ms + life_ms
        self.is_low = False
        self._granted, self._begun_ms = granted, now_ms
        self._low = granted // (2 * LAST_PART)
        # Do not renew early near the end of a fixed window: the next allowance would expire just as soon.
        last_ms = self._life_ms // LAST_PART
        self._low_ms = self.until_ms - (last_ms if life_ms > 2 * last_ms else 0)

    def _count(self, cost: int, now_ms: int) -> None:
        age_ms = now_ms - self._since_ms
        if age_ms >= self._life_ms:
            self._before = self._now if age_ms < 2 * self._life_ms else 0
            self._since_ms, self._now = now_ms, 0
        self._now += cost
