"""The rate limiting algorithms, as pure functions from a counter's state to a verdict and the next state.

    verdict, state = evaluate(state, now_ms, limit, cost)

They use only integers, so that every replica computes the same bytes. For any one counter, `now_ms` must
never decrease. In any interval of one period, each algorithm admits at most:

    sliding-log       `rate`
    sliding-counter   about `rate`; below 2 x `rate` after a spike at the edge of a window
    fixed-window      below 2 x `rate`; the window begins with the first request
    token-bucket      `rate` + `burst`
    leaky-bucket      the same, but `delay_ms` spaces the requests so that only `rate` start per period
"""

import struct
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec

from kvstore.rules.limits.limit import HEAD_BYTES, Algorithm, Limit, unpack_limit


class Verdict(msgspec.Struct, frozen=True, gc=False):
    allowed: bool
    remaining: int
    """The cost that could still be admitted right after this request."""
    retry_after_ms: int
    """How long until the same cost could be admitted, if no other request arrives. 0 if allowed."""
    reset_ms: int
    """How long until the counter is back at zero, if no other request arrives."""
    delay_ms: int
    """Leaky bucket: how long the admitted request has to wait for its turn."""

    def __bool__(self) -> bool:
        return self.allowed


def evaluate(state: bytes | None, now_ms: int, limit: Limit, cost: int = 1) -> tuple[Verdict, bytes | None]:
    """Evaluates a request of `cost` >= 1 and charges it if allowed. A state of None is a counter at zero.

    A refusal returns the same state object that was passed in. If the state was charged under another limit,
    new numbers keep what was spent and a new algorithm starts at zero. If that other limit has a newer
    revision than `limit`, it is used instead of `limit`."""
    if state is None or state.startswith(limit.packed):
        return STEPS[limit.algorithm](state, now_ms, limit, cost)
    stored = unpack_limit(state)
    if stored.revision > limit.revision:
        return STEPS[stored.algorithm](state, now_ms, stored, cost)
    converted = _converted(state, now_ms, stored, limit) if stored.algorithm == limit.algorithm else None
    verdict, charged = STEPS[limit.algorithm](converted, now_ms, limit, cost)
    return verdict, charged if verdict.allowed else state


class Charge(NamedTuple):
    state: bytes | None
    limit: Limit
    cost: int


def evaluate_all(charges: Sequence[Charge], now_ms: int) -> tuple[bool, list[tuple[Verdict, bytes | None]]]:
    """Charges all counters, or none if any of them refuses. Each verdict concerns only its own counter."""
    evaluated = [evaluate(state, now_ms, limit, cost) for state, limit, cost in charges]
    if all(verdict.allowed for verdict, _ in evaluated):
        return True, evaluated
    return False, [
        (uncharged(verdict, charge, now_ms) if verdict.allowed else verdict, charge.state)
        for (verdict, _), charge in zip(evaluated, charges, strict=True)
    ]


def uncharged(verdict: Verdict, charge: Charge, now_ms: int) -> Verdict:
    """Corrects the verdict of an allowed request for the case that the request is not charged after all."""
    reset_ms = 0 if charge.state is None else max(0, end_ms(charge.state) - now_ms)
    return Verdict(True, verdict.remaining + charge.cost, 0, reset_ms, 0)


def look(charge: Charge, now_ms: int) -> Verdict:
    """Evaluates a request without charging it."""
    verdict, _ = evaluate(charge.state, now_ms, charge.limit, charge.cost)
    return uncharged(verdict, charge, now_ms) if verdict.allowed else verdict


def refund(state: bytes | None, now_ms: int, limit: Limit, cost: int, charged_ms: int) -> bytes | None:
    """Undoes a charge that was made at `charged_ms` under `limit`. Call it at most once per charge.

    Refunds only the part of the charge that still counts, and nothing if the limit has changed since."""
    if state is None or not state.startswith(limit.packed):
        return state
    return _REFUNDS[limit.algorithm](state, now_ms, limit, cost, charged_ms)


def end_ms(state: bytes) -> int:
    """The time at which the counter is back at zero, and its state can be deleted."""
    limit = unpack_limit(state)
    return _ENDS[limit.algorithm](state, limit)


def spent_permille(state: bytes, now_ms: int) -> int:
    """The part of its capacity that a counter has spent, from 0 to 1000."""
    limit = unpack_limit(state)
    return 1000 * (limit.capacity - unspent(state, now_ms, limit)) // limit.capacity


def unspent(state: bytes | None, now_ms: int, limit: Limit) -> int:
    verdict, _ = evaluate(state, now_ms, limit)
    return verdict.remaining + 1 if verdict.allowed else 0


# --- sliding log: a start time, then for each admitted unit its offset from the start (ms), ascending ---

TIME_BYTES: Final = 4
TIMES: Final = HEAD_BYTES + 8
"""The position of the first offset in a state. A state has at least one offset."""
AFTER_MAX: Final = 2**32 - 1
_OLDEST: Final = struct.Struct(">QI").unpack_from
_pack_time: Final = struct.Struct(">I").pack


def _sliding_log(state: bytes | None, now_ms: int, limit: Limit, cost: int) -> tuple[Verdict, bytes | None]:
    passed_ms = now_ms - limit.period_ms
    log, start_ms, oldest = state, now_ms, 0
    if log is not None:
        start_ms, oldest = _OLDEST(log, HEAD_BYTES)
        if start_ms + oldest <= passed_ms or now_ms - start_ms > AFTER_MAX:
            log = _without_expired(log, passed_ms, now_ms)
            start_ms, oldest = (now_ms, 0) if log is None else _OLDEST(log, HEAD_BYTES)
    if log is None:
        log = limit.packed + now_ms.to_bytes(8, "big")
    free = limit.rate - (len(log) - TIMES) // TIME_BYTES
    if cost <= free:
        return Verdict(True, free - cost, 0, limit.period_ms, 0), log + _pack_time(now_ms - start_ms) * cost
    if len(log) == TIMES:  # the cost exceeds the whole limit; callers reject such costs earlier
        return Verdict(False, free, limit.period_ms, 0, 0), state
    ended_ms = start_ms - passed_ms
    reset_ms = int.from_bytes(log[-TIME_BYTES:], "big") + ended_ms
    if cost - free == 1:
        return Verdict(False, cost - 1, oldest + ended_ms, reset_ms, 0), state
    # The oldest `cost - free` units must expire first. The log has fewer if the cost exceeds the limit.
    end = min(TIMES + (cost - free) * TIME_BYTES, len(log))
    retry_after_ms = int.from_bytes(log[end - TIME_BYTES : end], "big") + ended_ms
    return Verdict(False, max(0, free), retry_after_ms, reset_ms, 0), state


def _without_expired(state: bytes, passed_ms: int, now_ms: int) -> bytes | None:
    """Drops the units admitted up to `passed_ms`. Moves the start time if the offset of `now_ms` would
    overflow. Returns None if no unit is left."""
    start_ms, _ = _OLDEST(state, HEAD_BYTES)
    first = _first_after(state, passed_ms)
    if first == len(state):
        return None
    if now_ms - start_ms <= AFTER_MAX:
        return state[:TIMES] + state[first:]
    times = struct.unpack(f">{(len(state) - first) // TIME_BYTES}I", state[first:])
    start: bytes = (start_ms + times[0]).to_bytes(8, "big")
    return state[:HEAD_BYTES] + start + struct.pack(f">{len(times)}I", *(time - times[0] for time in times))


def _first_after(state: bytes, time_ms: int) -> int:
    """The position of the first unit admitted after `time_ms`. The search starts at the front, because few
    units expire between two requests."""
    after_ms = time_ms - _OLDEST(state, HEAD_BYTES)[0]
    count = (len(state) - TIMES) // TIME_BYTES
    near = 1
    while near < count and _time_at(state, near) <= after_ms:
        near *= 2
    first = bisect_right(
        range(count), after_ms, near // 2, min(near, count), key=lambda at: _time_at(state, at)
    )
    return TIMES + first * TIME_BYTES


def _time_at(state: bytes, at: int) -> int:
    start = TIMES + at * TIME_BYTES
    return int.from_bytes(state[start : start + TIME_BYTES], "big")


def _refund_log(state: bytes, now_ms: int, limit: Limit, cost: int, charged_ms: int) -> bytes | None:
    first = _first_after(state, charged_ms - 1)
    end = min(first + cost * TIME_BYTES, _first_after(state, charged_ms))
    left = state[:first] + state[end:]
    return left if len(left) > TIMES else None


def _end_of_log(state: bytes, limit: Limit) -> int:
    start_ms, _ = _OLDEST(state, HEAD_BYTES)
    return int(start_ms) + int.from_bytes(state[-TIME_BYTES:], "big") + limit.period_ms


# --- sliding counter: start of the current window, its count, the count of the previous window -----

_WINDOWS: Final = struct.Struct(">QQQ")


def _sliding_counter(
    state: bytes | None, now_ms: int, limit: Limit, cost: int
) -> tuple[Verdict, bytes | None]:
    """The previous window's count is weighted by how much of that window lies within the last period."""
    rate, period_ms = limit.rate, limit.period_ms
    start_ms, count, before = (now_ms, 0, 0) if state is None else _windows(state, now_ms, limit)
    left_ms = start_ms + period_ms - now_ms
    free = rate - count - -(-before * left_ms // period_ms)
    if cost > free:
        if count + cost <= rate:
            retry_after_ms = left_ms - _covered_ms(before, rate - count - cost, period_ms)
        else:
            retry_after_ms = left_ms + period_ms - _covered_ms(count, max(0, rate - cost), period_ms)
        reset_ms = left_ms + period_ms if count else left_ms
        return Verdict(False, max(0, free), retry_after_ms, reset_ms, 0), state
    charged = limit.packed + _WINDOWS.pack(start_ms, count + cost, before)
    return Verdict(True, free - cost, 0, left_ms + period_ms, 0), charged


def _windows(state: bytes, now_ms: int, limit: Limit) -> tuple[int, int, int]:
    start_ms, count, before = _WINDOWS.unpack_from(state, HEAD_BYTES)
    age_ms = now_ms - start_ms
    if age_ms < limit.period_ms:
        return start_ms, count, before
    if age_ms < 2 * limit.period_ms:
        return start_ms + limit.period_ms, 0, count
    return now_ms, 0, 0


def _covered_ms(before: int, room: int, period_ms: int) -> int:
    """The longest overlap with the previous window at which its weighted count is at most `room`."""
    return min(period_ms, room * period_ms // before) if before else period_ms


def _refund_counter(state: bytes, now_ms: int, limit: Limit, cost: int, charged_ms: int) -> bytes:
    start_ms, count, before = _WINDOWS.unpack_from(state, HEAD_BYTES)
    if charged_ms >= start_ms:
        count = max(0, count - cost)
    elif charged_ms >= start_ms - limit.period_ms:
        before = max(0, before - cost)
    return limit.packed + _WINDOWS.pack(start_ms, count, before)


def _end_of_counter(state: bytes, limit: Limit) -> int:
    start_ms, count, _ = _WINDOWS.unpack_from(state, HEAD_BYTES)
    return int(start_ms) + limit.period_ms * (2 if count else 1)


# --- fixed window: its start, and the count --------------------------------------------------------

_WINDOW: Final = struct.Struct(">QQ")


def _fixed_window(state: bytes | None, now_ms: int, limit: Limit, cost: int) -> tuple[Verdict, bytes | None]:
    start_ms, count = (now_ms, 0) if state is None else _WINDOW.unpack_from(state, HEAD_BYTES)
    if now_ms - start_ms >= limit.period_ms:
        start_ms, count = now_ms, 0
    left_ms = start_ms + limit.period_ms - now_ms
    free = limit.rate - count
    if cost > free:
        return Verdict(False, max(0, free), left_ms, left_ms, 0), state
    return Verdict(True, free - cost, 0, left_ms, 0), limit.packed + _WINDOW.pack(start_ms, count + cost)


def _refund_window(state: bytes, now_ms: int, limit: Limit, cost: int, charged_ms: int) -> bytes:
    start_ms, count = _WINDOW.unpack_from(state, HEAD_BYTES)
    return limit.packed + _WINDOW.pack(start_ms, max(0, count - cost)) if charged_ms >= start_ms else state


def _end_of_window(state: bytes, limit: Limit) -> int:
    return int(_WINDOW.unpack_from(state, HEAD_BYTES)[0]) + limit.period_ms


# --- buckets: the time at which the debt is zero again, in ms x rate (GCRA) ------------------------

REST_BYTES: Final = 12
"""The size of a bucket's stored time. That time is multiplied by the rate, which avoids rounding for any rate
from one a day to ten million a second."""


def _bucket(state: bytes | None, now_ms: int, limit: Limit, cost: int) -> tuple[Verdict, bytes | None]:
    """Each unit of cost adds `period_ms` of debt, and each millisecond pays off `rate` of it."""
    rate, period_ms = limit.rate, limit.period_ms
    debt = 0 if state is None else _debt(state, now_ms, rate)
    debt_max = period_ms * limit.burst
    charged = debt + period_ms * cost
    if charged > debt_max:
        remaining = max(0, debt_max - debt) // period_ms
        return Verdict(False, remaining, -((debt_max - charged) // rate), -(-debt // rate), 0), state
    delay_ms = -(-debt // rate) if debt and limit.algorithm is Algorithm.LEAKY_BUCKET else 0
    verdict = Verdict(True, (debt_max - charged) // period_ms, 0, -(-charged // rate), delay_ms)
    return verdict, _bucket_state(limit, now_ms, charged)


def _debt(state: bytes, now_ms: int, rate: int) -> int:
    return max(0, int.from_bytes(state[HEAD_BYTES:], "big") - now_ms * rate)


def _bucket_state(limit: Limit, now_ms: int, debt: int) -> bytes:
    return limit.packed + (now_ms * limit.rate + debt).to_bytes(REST_BYTES, "big")


def _refund_bucket(state: bytes, now_ms: int, limit: Limit, cost: int, charged_ms: int) -> bytes:
    """Refund only the part of the charge that cannot have been paid off since `charged_ms`."""
    unpaid = max(0, limit.period_ms * cost - (now_ms - charged_ms) * limit.rate)
    return _bucket_state(limit, now_ms, max(0, _debt(state, now_ms, limit.rate) - unpaid))


def _end_of_bucket(state: bytes, limit: Limit) -> int:
    return -(-int.from_bytes(state[HEAD_BYTES:], "big") // limit.rate)


# --- a change of the limit -------------------------------------------------------------------------


def _converted(state: bytes, now_ms: int, stored: Limit, limit: Limit) -> bytes:
    """Converts a state to another limit of the same algorithm, keeping what was spent."""
    if limit.algorithm in (Algorithm.TOKEN_BUCKET, Algorithm.LEAKY_BUCKET):
        debt = -(-_debt(state, now_ms, stored.rate) * limit.period_ms // stored.period_ms)
        return _bucket_state(limit, now_ms, debt)
    if limit.algorithm is Algorithm.SLIDING_COUNTER and stored.period_ms != limit.period_ms:
        start_ms, count, before = _windows(state, now_ms, stored)
        left_ms = start_ms + stored.period_ms - now_ms
        return limit.packed + _WINDOWS.pack(now_ms, count - (-before * left_ms // stored.period_ms), 0)
    return limit.packed + state[HEAD_BYTES:]


STEPS: Final[dict[Algorithm, Callable[[bytes | None, int, Limit, int], tuple[Verdict, bytes | None]]]] = {
    Algorithm.SLIDING_LOG: _sliding_log,
    Algorithm.SLIDING_COUNTER: _sliding_counter,
    Algorithm.FIXED_WINDOW: _fixed_window,
    Algorithm.TOKEN_BUCKET: _bucket,
    Algorithm.LEAKY_BUCKET: _bucket,
}
_REFUNDS: Final[dict[Algorithm, Callable[[bytes, int, Limit, int, int], bytes | None]]] = {
    Algorithm.SLIDING_LOG: _refund_log,
    Algorithm.SLIDING_COUNTER: _refund_counter,
    Algorithm.FIXED_WINDOW: _refund_window,
    Algorithm.TOKEN_BUCKET: _refund_bucket,
    Algorithm.LEAKY_BUCKET: _refund_bucket,
}
_ENDS: Final[dict[Algorithm, Callable[[bytes, Limit], int]]] = {
    Algorithm.SLIDING_LOG: _end_of_log,
    Algorithm.SLIDING_COUNTER: _end_of_counter,
    Algorithm.FIXED_WINDOW: _end_of_window,
    Algorithm.TOKEN_BUCKET: _end_of_bucket,
    Algorithm.LEAKY_BUCKET: _end_of_bucket,
}
