"""The writes that wait before the log of a leader that is behind in applying.

They enter the log in order, and so fast that the leader never runs out of entries. That alone makes none of
them finish later. But other writes pass the line, and may keep up the backlog by themselves. So they take
some of the line along. A write that would miss its deadline behind batches passes them.

The shard is *overloaded* once a write has reached its deadline in the line. From then on the smallest writes
go first, and those that would finish late are refused at once, unless they have much more time than the write
that missed its deadline. A leader that applies nothing at all has a stall, which says nothing about its load.
Its writes enter the log as if there were no line, except those that are past their deadline.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore import phrases
from kvstore.errors import KvError, OutcomeUnknown, Overloaded
from kvstore.node.replication.lag import LAG_S
from kvstore.node.replication.replica import Replica

DELAY_S: Final = 0.2
"""The apply delay that a line aims at. It covers a few ticks, so the leader never runs out of entries."""
PACE_TICKS: Final = 10
"""The pace is the mean of this many ticks in which entries were finished."""
STALLS_APART_S: Final = 5.0
"""A late tick is a stall of the whole process. Late ticks closer than this are a sign of its load."""
PASSED_TIMES: Final = 4
"""For each byte that passes the line, so many more may leave it, unless the shard is overloaded."""


class Waiting(NamedTuple):
    """Either `start` or `fail` is called, once."""

    byte_count: int
    deadline: float
    arrived_at: float
    start: Callable[[], None]
    fail: Callable[[KvError], None]
    extended_deadline: Callable[[], float] | None = None
    """For an unbuilt batch: until when it may wait although it is late, except under overload."""
    is_paced: bool = True
    """False if admission paces the write. It then uses no credit, and its deadline begins no overload."""
    left_bytes: int = 0
    """How much had left the line when the write came."""

    def has_run_out(self, now: float) -> bool:
        return self.deadline <= now and (self.extended_deadline is None or self.extended_deadline() <= now)

    @property
    def command_bytes(self) -> int:
        return self.byte_count if self.extended_deadline is None else 0

    @property
    def size(self) -> int:
        """Writes count as equally large within a factor of two."""
        return self.byte_count.bit_length()

    @property
    def timeout_s(self) -> float:
        return self.deadline - self.arrived_at


class Missed:
    """Whose deadlines are being missed. One caller with a short timeout must not get the others refused."""

    def __init__(self) -> None:
        self.until = -math.inf
        self._timeout_s = 0.0

    def note(self, timeout_s: float, now: float) -> None:
        """A write with this timeout was late."""
        self._timeout_s = max(timeout_s, self._timeout_s if now < self.until else 0.0)
        self.prolong(now)

    def prolong(self, now: float) -> None:
        self.until = now + LAG_S

    def concerns(self, timeout_s: float, now: float) -> bool:
        """Timeouts count as equally long within a factor of two."""
        return now < self.until and timeout_s <= 2 * self._timeout_s


class Pace:
    """How fast a replica applies while it has entries."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.bytes_per_s = 0.0
        """0 until an entry has been finished."""
        self.steady_since = math.inf
        """Since when entries are being finished, without a stall."""
        self._samples: deque[tuple[int, float]] = deque(maxlen=PACE_TICKS)
        """The bytes that were applied by each tick, and the time that they took."""
        self._worked_s = self._idle_s = 0.0
        """For how long the replica has applied without finishing an entry, and has not applied at all."""
        self._applied_bytes, self._slice_count = replica.applied_bytes, replica.slice_count
        self._late_tick_at = -math.inf

    @property
    def is_stalled(self) -> bool:
        return self._idle_s >= DELAY_S

    def on_tick(self, passed_s: float, now: float) -> None:
        if passed_s >= DELAY_S:
            late_tick_at, self._late_tick_at = self._late_tick_at, now
            if now - late_tick_at > STALLS_APART_S:
                self.steady_since = now + DELAY_S  # What was sent during the stall is still being read.
                return
        replica = self._replica
        byte_count, self._applied_bytes = replica.applied_bytes - self._applied_bytes, replica.applied_bytes
        has_worked, self._slice_count = replica.slice_count > self._slice_count, replica.slice_count
        self._idle_s = 0.0 if has_worked else self._idle_s + passed_s
        self._worked_s += passed_s * has_worked
        if self.is_stalled:
            self.steady_since = math.inf
        if not (byte_count and self._worked_s):
            return
        worked_s, self._worked_s = self._worked_s, 0.0
        if self.steady_since == math.inf:
            self.steady_since = now - min(worked_s, DELAY_S)
        if not replica.lag.delay_s:
            # It has run out of entries, so it is at least this fast.
            if byte_count <= self.bytes_per_s * worked_s:
                return
            self._samples.clear()
        self._samples.append((byte_count, worked_s))
        counts, times_s = zip(*self._samples, strict=True)
        self.bytes_per_s = sum(counts) / sum(times_s)


class Line:
    def __init__(self, replica: Replica, now: float) -> None:
        self.replica = replica
        self.waiting: deque[Waiting] = deque()
        self._bytes_by_size: Counter[int] = Counter()
        self._command_bytes = 0
        self._pace = Pace(replica)
        self._credit_bytes = 0.0
        """How much more may enter the log before the next tick."""
        self._started_bytes = self._passed_bytes = 0
        """Of the writes that have left the line since the last tick, and of those that have passed it."""
        self._left_bytes = 0
        """Of all writes that have left the line."""
        self._missed = Missed()
        self._batch_came_at: dict[int, float] = {}
        """When the last batch of each size was offered."""
        self._ticked_at = now

    def is_overloaded(self, now: float) -> bool:
        return now < self._missed.until

    def is_overloaded_for(self, timeout_s: float, now: float) -> bool:
        """For a write with much more time than those that are late, all is as without an overload."""
        return self._missed.concerns(timeout_s, now)

    def offer(self, write: Waiting, now: float) -> None:
        if write.extended_deadline is not None:
            self._batch_came_at[write.size] = now
        self._add(write._replace(left_bytes=self._left_bytes), now)
        may_refuse = self.is_overloaded_for(write.timeout_s, now)
        while self.waiting and (self._credit_bytes > 0 or (self._is_full and not may_refuse)):
            self._start_next(now)

    def note_passed(self, byte_count: int) -> None:
        self._passed_bytes += byte_count

    def on_applied(self, now: float) -> None:
        """If the leader has run out of entries, it gets as much again as it has had since the tick. The pace
        is then too low, as when large values follow deletes, which are much work in few bytes."""
        if self.waiting and not self._backlog_bytes:
            self._credit_bytes = max(1, self._started_bytes)
            self._start_on_credit(now)

    def on_tick(self, now: float) -> None:
        pace, delay_s = self._pace, self.replica.lag.delay_s
        passed_s, self._ticked_at = now - self._ticked_at, now
        pace.on_tick(passed_s, now)
        for each in self.waiting:
            # A late batch is tolerated in a burst, but not if others like it still come after two timeouts.
            is_lasting = self._batch_came_at.get(each.size, -math.inf) - each.arrived_at > 2 * each.timeout_s
            is_missed = is_lasting or each.has_run_out(now)
            if is_missed and each.is_paced and each.arrived_at >= pace.steady_since:
                self._missed.note(each.timeout_s, now)
        self._let_pass_batches(now)
        if self.is_overloaded(now):
            self._shed(now)
        # Beyond the aim, less enters the log than is applied. Below it, the log is filled up to the aim. That
        # is counted in bytes, because the delay shows new entries only some ticks later.
        work_s = min(DELAY_S, passed_s * DELAY_S / max(DELAY_S, delay_s))
        room_bytes = pace.bytes_per_s * DELAY_S - self._backlog_bytes
        self._credit_bytes = min(0.0, self._credit_bytes) + max(pace.bytes_per_s * work_s, room_bytes)
        passed_bytes, self._passed_bytes, self._started_bytes = self._passed_bytes, 0, 0
        # Writes that would be late must stay, or an overload would never be noticed.
        first = self.waiting[0] if self.waiting else None
        if first and now + delay_s < first.deadline and not self.is_overloaded_for(first.timeout_s, now):
            self._credit_bytes += PASSED_TIMES * passed_bytes
        if (pace.is_stalled and not self.is_overloaded(now)) or not (delay_s or pace.bytes_per_s):
            self._credit_bytes = math.inf
        self._start_on_credit(now)

    def start_all(self, now: float) -> None:
        while self.waiting:
            self._start_next(now)

    @property
    def _backlog_bytes(self) -> int:
        replica, core = self.replica, self.replica.core
        return replica.queue_bytes + core.log.bytes_between(replica.machine.applied, core.last_index)

    @property
    def _is_full(self) -> bool:
        """The whole line must fit into the shard's queue, beside the writes that have passed it."""
        limits, byte_count = self.replica.limits, self._command_bytes
        return 2 * len(self.waiting) > limits.queue_ops_max or 2 * byte_count > limits.queue_bytes_max

    def _add(self, write: Waiting, now: float) -> None:
        may_refuse = self.is_overloaded_for(write.timeout_s, now)
        if may_refuse and (self._is_full or self._would_be_late(write, now)):
            self._missed.prolong(now)
            detail = f"shard {self.replica.shard} gets more writes than it can apply in time"
            write.fail(Overloaded(detail, retry_after=1))
        else:
            self.waiting.append(write)
            self._bytes_by_size[write.size] += write.byte_count
            self._command_bytes += write.command_bytes

    def _would_be_late(self, write: Waiting, now: float) -> bool:
        """Half of a write's time is kept for the error of this estimate, and for its way here and back."""
        ahead_bytes = sum(count for size, count in self._bytes_by_size.items() if size <= write.size)
        spare_s = (write.deadline - now) / 2 - self.replica.lag.delay_s
        return spare_s <= 0 or ahead_bytes > spare_s * self._pace.bytes_per_s

    def _let_pass_batches(self, now: float) -> None:
        """Batches may be late, so the writes behind a burst of them would run out. Those go first, but behind
        the oldest batch, so that it does not wait for ever."""
        ahead_bytes, first, passing, others = 0, list[Waiting](), list[Waiting](), list[Waiting]()
        for each in self.waiting:
            if not (first and first[-1].extended_deadline):
                first.append(each)
            elif each.extended_deadline is None and self._must_pass(each, ahead_bytes, now):
                passing.append(each)
            else:
                others.append(each)
            ahead_bytes += each.byte_count
        self.waiting = deque(first + passing + others)

    def _must_pass(self, write: Waiting, ahead_bytes: int, now: float) -> bool:
        """Whether it would be late in its place, if the line goes on as it has since the write came. That is
        decided late, but a node that builds batches can have ticks that are `LAG_S` apart."""
        spare_s = write.deadline - now - self.replica.lag.delay_s
        if spare_s > min(write.timeout_s / 2, LAG_S):
            return False
        return ahead_bytes * (now - write.arrived_at) > spare_s * (self._left_bytes - write.left_bytes)

    def _shed(self, now: float) -> None:
        """The writes that the overload concerns are sorted by size. The others keep their places."""
        writes = [(each, self.is_overloaded_for(each.timeout_s, now)) for each in self.waiting]
        smallest = iter(sorted((each for each, is_hit in writes if is_hit), key=lambda each: each.size))
        self.waiting.clear()
        self._bytes_by_size.clear()
        self._command_bytes = 0
        for write, is_hit in writes:
            self._add(next(smallest) if is_hit else write, now)

    def _start_on_credit(self, now: float) -> None:
        while self.waiting and (self._credit_bytes > 0 or self.waiting[0].has_run_out(now)):
            self._start_next(now)

    def _start_next(self, now: float) -> None:
        write = self.waiting.popleft()
        self._bytes_by_size[write.size] -= write.byte_count
        self._command_bytes -= write.command_bytes
        if write.has_run_out(now):
            shard = self.replica.shard
            write.fail(OutcomeUnknown(f"shard {shard} did not commit the write {phrases.PAST_DEADLINE}"))
            return
        # What starts without credit is not owed, or the line would stand still long after the backlog.
        self._credit_bytes = max(0.0, self._credit_bytes) - write.byte_count * write.is_paced
        self._started_bytes += write.byte_count
        self._left_bytes += write.byte_count
        write.start()
