"""In-memory rate limit counters with a bound on their total size."""

from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, AnyStr, Final

from kvstore.rules.limits.algorithms import (
    STEPS,
    TIME_BYTES,
    TIMES,
    Charge,
    Verdict,
    end_ms,
    evaluate,
    look,
    spent_permille,
)
from kvstore.rules.limits.limit import HEAD_BYTES, Algorithm, Limit, packed_rate

if TYPE_CHECKING:
    from kvstore.base.interruptions import SafeLock

COUNTER_BYTES: Final = 170
"""The memory that a counter needs besides its name and state, on a 64-bit CPython."""
STEP_BYTES: Final = 256
"""Memory for a sliding log is reserved in multiples of this size."""
CANDIDATES: Final = 8
LOOKS_PER_PERIOD: Final = 512
FULL_RETRY_MS: Final = 60_000
"""A caller that is refused for lack of room is told to retry after this time, or after a shorter period."""


class Counters:
    """Counters by subject. While requests keep coming, an idle counter is removed within three periods.

    A flood of made-up subjects can neither exhaust memory nor reset a busy counter. At `bytes_max`, the least
    charged of eight candidates is evicted, but never one that has spent over half of its limit. If all eight
    have, the new request is evaluated and its charge is not stored: an *overflow*. With `is_strict`, only
    counters at zero are evicted, and an overflow is refused.

    Thread-safe. `clock_ns` must be monotonic, and `sleep(0)` must yield to other threads."""

    def __init__(
        self,
        bytes_max: int,
        clock_ns: Callable[[], int],
        lock: SafeLock,
        sleep: Callable[[float], None],
        *,
        is_strict: bool = False,
        on_overflow: Callable[[], None] = lambda: None,
    ) -> None:
        self.is_strict = is_strict
        self._on_overflow = on_overflow
        self.bytes_max = bytes_max
        self.bytes_reserved = 0
        self._clock_ns = clock_ns
        self._lock = lock
        self._sleep = sleep
        self._states: dict[str, bytes] = {}
        self._unvisited: list[str] = []
        """The subjects that the current sweep over all counters has not visited yet."""
        self._next_look_ms = 0

    def __len__(self) -> int:
        return len(self._states)

    def charge(self, subject: str, limit: Limit, cost: int = 1) -> Verdict:
        """Evaluates a request, and charges it if it is allowed."""
        states = self._states
        while True:
            state = states.get(subject)
            now_ms = self._clock_ns() // 1_000_000
            is_known = state is not None and state.startswith(limit.packed)
            verdict, charged = (STEPS[limit.algorithm] if is_known else evaluate)(state, now_ms, limit, cost)
            if charged is None or charged is state:
                break
            needs_room = not is_known or len(charged) ^ len(state or b"") >= STEP_BYTES
            if self._lock.locked():
                # Yield and retry instead of blocking. A thread woken at the lock holds it while waiting for
                # the GIL, so the next thread would block too, and every later call would cost a thread switch
                # (a lock convoy).
                self._sleep(0)
                continue
            if needs_room:
                if (fits := self._resize(subject, state, charged, now_ms)) is None:
                    continue
                if not fits:
                    self._on_overflow()
                    verdict = no_room(limit) if self.is_strict else verdict
                break
            try:
                # Compare and swap: evaluate again if another thread changed the state first. CPython switches
                # threads at calls and this block has none, so the lock is almost never contended.
                with self._lock:
                    if states[subject] is state:
                        states[subject] = charged
                        break
            except KeyError:  # another thread removed the counter
                continue
        if now_ms >= self._next_look_ms and not self._lock.locked():
            self._next_look_ms = now_ms + limit.period_ms // LOOKS_PER_PERIOD + 1
            self._remove_ended(now_ms)
        return verdict

    def look(self, subject: str, limit: Limit, cost: int = 1) -> Verdict:
        """Evaluates a request without charging it."""
        return look(Charge(self._states.get(subject), limit, cost), self._clock_ns() // 1_000_000)

    def reset(self, subject: str) -> None:
        with self._lock:
            self._remove(subject)

    def _resize(self, subject: str, state: bytes | None, charged: bytes, now_ms: int) -> bool | None:
        """Stores a state of another size, and returns whether it fits. Returns None if another thread changed
        the state first."""
        with self._lock:
            if self._states.get(subject) is not state:
                return None
            growth = reserved_bytes(len(subject), charged) - (
                0 if state is None else reserved_bytes(len(subject), state)
            )
            while growth > 0 and self.bytes_reserved + growth > self.bytes_max:
                least = self._least_charged(subject, now_ms)
                if least is None:
                    return False
                self._remove(least)
            self._states[subject] = charged
            self.bytes_reserved += growth
            return True

    def _least_charged(self, but: str, now_ms: int) -> str | None:
        candidates = [(each, self._states[each]) for each in self._next(CANDIDATES) if each != but]
        return to_evict(candidates, now_ms, self.is_strict)

    def _remove_ended(self, now_ms: int) -> None:
        """Removes expired counters. Each call visits enough counters to cover all of them once per period."""
        with self._lock:
            for each in self._next(CANDIDATES + len(self._states) // LOOKS_PER_PERIOD):
                if end_ms(self._states[each]) <= now_ms:
                    self._remove(each)

    def _next(self, count: int) -> list[str]:
        """The next `count` subjects of the sweep, without those that were removed meanwhile."""
        if len(self._unvisited) < count:
            self._unvisited = list(self._states)
        found = self._unvisited[-count:]
        del self._unvisited[-count:]
        return [each for each in found if each in self._states]

    def _remove(self, subject: str) -> None:
        state = self._states.pop(subject, None)
        if state is not None:
            self.bytes_reserved -= reserved_bytes(len(subject), state)


def to_evict[AnyStr: (bytes, str)](
    candidates: list[tuple[AnyStr, bytes]], now_ms: int, is_strict: bool
) -> AnyStr | None:
    """Choose among subjects and their states the one whose counter may make room for a new one."""
    if is_strict:
        return next((subject for subject, state in candidates if end_ms(state) <= now_ms), None)
    spent = [(spent_permille(state, now_ms), subject) for subject, state in candidates]
    least, subject = min(spent, default=(1000, None))
    return subject if least <= 500 else None


def no_room(limit: Limit) -> Verdict:
    """The verdict on a request that is refused because its counter cannot be stored."""
    retry_ms = min(limit.period_ms, FULL_RETRY_MS)
    return Verdict(False, 0, retry_ms, retry_ms, 0)


def reserved_bytes(name_bytes: int, state: bytes) -> int:
    """Return the memory to reserve for a counter. A sliding log reserves twice its size, up to that of a full
    log. So a log above half of its limit never needs more memory, and cannot lose a charge for lack of it."""
    return name_bytes + _reserved_without_name(state[:HEAD_BYTES], len(state))


@lru_cache(4096)
def _reserved_without_name(limit: bytes, size: int) -> int:
    if limit[0] == Algorithm.SLIDING_LOG:
        full = TIMES + packed_rate(limit) * TIME_BYTES
        size = max(size, min(2 * (size // STEP_BYTES + 1) * STEP_BYTES, full))
    return COUNTER_BYTES + size
