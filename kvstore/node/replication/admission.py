"""Admission control: decides when a large request starts, so that an overloaded node still finishes some.

Small writes share log entries, and get cheaper as more of them wait. Large ones do not. If all of them
started at once, all would finish after their deadlines. So only a few megabytes run at a time, and the rest
waits here, before anything is proposed. Small requests, such as keepalives and releases, never wait here.

Each shard has its own queue, so that one without a majority does not hold up the others. The oldest request
starts first while all can finish in time. Otherwise the newest does, because it has the most time left.
Requests that are far from finishing in time are then refused early, to free their memory and their callers.

A slow request may be *blocked*, for example by a transaction's lock at another node, and then puts no load on
its shard. To find out, the queue sends a *probe*, a write without effect, through the log. The requests
that the probe overtakes stop counting as running.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from kvstore.base.budget import LONG_BYTES, Budget
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Overloaded
from kvstore.node.replication import txn_waiters
from kvstore.node.replication.calls import Done
from kvstore.types import ShardId

RUNNING_BYTES_MAX: Final = 4 << 20
"""The most bytes of large requests that run at once. The shards' queues share it equally, and each may exceed
its share by one request."""
_RECENT_COUNT: Final = 4
"""With many shards, one request each would delay a keepalive by seconds. So the queues take turns while 1.5
times `RUNNING_BYTES_MAX` run, in at least this many requests. Only recent ones count, as a shard may hang."""
_RECENT_S: Final = 0.5
"""A request is recent for this long or, on a slow node, for three times the latest successful run."""
PATIENT_EXCESS: Final = 4
"""A patient queue overflows only at this multiple of the bound. At the bound itself its port stops reading
long commands, but each connection can still deliver a command that fits into one read."""
SWEEP_S: Final = 0.05
PROBE_AFTER_S: Final = 0.2
HANGS_AFTER_S: Final = 2.0
"""A shard hangs if all its running requests are this old."""
_HANGING_SHARE: Final = 1 / 8
"""While requests wait for the budget, the queues of all hanging shards keep at most this share of it."""
_OVERFLOW_S: Final = 1.0
"""After an overflow, the newest request starts first for this long."""
_RESERVED_SHARE: Final = 0.25
"""At most this share of a request's timeout is reserved for running it. The estimate comes from the previous
request, which an election may have slowed, and that must not cause refusals afterwards."""
_HOPELESS_FACTOR: Final = 2
"""A request is refused early if its queue needs this many times as long as the request has left. The margin
covers the error of the estimate."""
_BACKLOG_SHARE: Final = 1 / 3
"""Under lasting overload, a backlog of this share of a timeout keeps the shard busy."""
_STALL_S: Final = 0.25
"""A single run counts for at most this long in an estimate, because it may have met a stall."""
_FORECAST_FACTOR: Final = 4
"""An estimated wait is at most this many times the age of the backlog. The first requests of a burst run
slowly while the node receives the rest, so they say little about the following seconds."""


class _Write(Protocol):
    deadline: float
    done: Done | None


W = TypeVar("W", bound=_Write)


class Patient(NamedTuple):
    """Names a shard's second queue, for Redis clients, which state no deadline and may exit on an error.
    Their timeouts restart whenever a write of the queue succeeds. The queue needs no probes, because the
    leader hands a blocked Redis write back."""

    shard: ShardId


@dataclass(slots=True, eq=False)
class Ticket:
    """One request. Either `start` or `refuse` is called, unless it is released first. Neither may raise."""

    queue_name: Hashable
    byte_count: int
    deadline: float
    start: Callable[[Ticket], None]
    refuse: Callable[[Overloaded], None]
    since_s: float = 0.0
    """When the request began to wait or, once it runs, when it began to run."""
    is_running: bool = False
    connected_at: float = -math.inf
    """When the client of a patient write opened its connection."""
    earlier_run_s: float = 0.0
    """The queue's `run_s` when the request started."""


@dataclass(slots=True)
class _Queue:
    is_patient: bool
    waiting: OrderedDict[Ticket, None] = field(default_factory=OrderedDict)
    running: dict[Ticket, None] = field(default_factory=dict)
    """The requests that have started and are not known to be blocked, oldest first."""
    waiting_bytes: int = 0
    running_bytes: int = 0
    blocked_bytes: int = 0
    abandoned_bytes: int = 0
    """The size of the patient writes whose clients have given up during the current overflow. Writes that
    take more than two reads do not count, because their port can slow them down without refusing anyone."""
    run_s: float = 0.0
    """How long the latest request took from its start to its release."""
    steady_run_s: float = 0.0
    """The shorter time of two requests that ran one after the other. A single stall does not raise it."""
    turn_s: float = 0.0
    """How long the queue last waited for other queues."""
    waits_since_s: float = 0.0
    """When `waiting` was last empty."""
    succeeded_at: float = -math.inf
    overflowed_at: float = -math.inf
    refused_at: float = -math.inf
    is_probing: bool = False
    is_advancing: bool = False

    def remove(self, ticket: Ticket) -> None:
        del self.waiting[ticket]
        self.waiting_bytes -= ticket.byte_count

    def free_share_of(self, ticket: Ticket) -> None:
        del self.running[ticket]
        self.running_bytes -= ticket.byte_count

    def next_to_start(self, now: float) -> Ticket:
        oldest, newest = next(iter(self.waiting)), next(reversed(self.waiting))
        round_s = self.run_s + self.turn_s
        all_done_s = round_s * (1 + self.waiting_bytes / (self.running_bytes + newest.byte_count))
        # Under overload, a request that would only just make it is not worth the risk.
        is_risky = now < self.refused_at + _OVERFLOW_S and now + 2 * self.run_s > oldest.deadline
        is_late = not self.is_patient and (is_risky or now + all_done_s > newest.deadline)
        return newest if is_late or now < self.overflowed_at + _OVERFLOW_S else oldest

    def wait_s(self, ahead_bytes: int, now: float) -> float:
        if not (self.waiting and self.running):
            return 0.0
        estimate_s = self.steady_run_s * ahead_bytes / self.running_bytes
        return min(estimate_s, _FORECAST_FACTOR * (now - self.waits_since_s))

    def hopeless(self, now: float) -> Ticket | None:
        """Return the oldest request if it would start far too late. Under overload it starts last."""
        if self.is_patient or len(self.waiting) < 2:
            return None
        oldest = next(iter(self.waiting))
        wait_s = self.wait_s(self.waiting_bytes - oldest.byte_count, now)
        return oldest if wait_s > _HOPELESS_FACTOR * (oldest.deadline - now) else None

    def deadline_of(self, ticket: Ticket) -> float:
        return ticket.deadline + (max(0.0, self.succeeded_at - ticket.since_s) if self.is_patient else 0.0)

    def is_too_late_for(self, ticket: Ticket, now: float) -> bool:
        reserved_s = min(max(self.run_s, 2 * SWEEP_S), _RESERVED_SHARE * (ticket.deadline - ticket.since_s))
        return now + reserved_s > self.deadline_of(ticket)

    def hangs(self, now: float) -> bool:
        return bool(self.running) and now - next(reversed(self.running)).since_s >= HANGS_AFTER_S

    def needs_probe(self, now: float) -> bool:
        if self.is_patient or not self.waiting or self.is_probing:
            return False
        return any(now - ticket.since_s >= PROBE_AFTER_S for ticket in self.running)


class Admission:
    """`waiting_bytes_max` bounds each queue. `probe` gets a queue's name, and sends its probe.
    `budget` is where requests wait before they are read, if their shards are unknown until then."""

    def __init__(
        self,
        runtime: Runtime,
        waiting_bytes_max: float,
        probe: Callable[[Any, Done], None],
        budget: Budget | None = None,
    ) -> None:
        self._runtime = runtime
        self.waiting_bytes_max = waiting_bytes_max
        self._probe = probe
        self._budget = budget
        self._queues: dict[Hashable, _Queue] = {}
        self._recent: OrderedDict[Ticket, None] = OrderedDict()
        self._recent_bytes = 0
        self._recent_s = HANGS_AFTER_S
        self._in_line: OrderedDict[Hashable, float] = OrderedDict()
        """The queues that wait for their turn, and since when."""
        self._is_sweeping = self._is_giving_turns = False

    @property
    def waiting_bytes(self) -> int:
        return sum(queue.waiting_bytes for queue in self._queues.values())

    def admit_write(
        self,
        name: Hashable,
        byte_count: int,
        write: W,
        send: Callable[[W], None],
        refuse: Callable[[Overloaded], None],
    ) -> Ticket:
        """Like `admit`, for a write that is released when its `done` is called."""

        def start(ticket: Ticket) -> None:
            write.deadline, write.done = ticket.deadline, partial(on_answer, ticket, write.done)
            send(write)

        def on_answer(ticket: Ticket, done: Any, answer: Any, error: BaseException | None) -> None:
            if error is None:
                now = self._queues[name].succeeded_at = self._runtime.now()
                self._recent_s = min(max(_RECENT_S, 3 * (now - ticket.since_s)), HANGS_AFTER_S)
            else:
                # A failure must not raise the estimate, because the shard may only be electing a leader.
                ticket.earlier_run_s = self._queues[name].steady_run_s
            self.release(ticket)
            done(answer, error)

        self.admit(admitted := Ticket(name, byte_count, write.deadline, start, refuse))
        return admitted

    def admit(self, ticket: Ticket) -> None:
        """Start the request now or later, or refuse it. After its start, the caller must `release` it."""
        name = ticket.queue_name
        ticket.since_s = self._runtime.now()
        queue = self._queues.setdefault(name, _Queue(isinstance(name, Patient)))
        if not queue.waiting and self._may_start(name, queue):
            self._start(queue, ticket)
            return
        if not queue.waiting:
            queue.waits_since_s = ticket.since_s
        queue.waiting[ticket] = None
        queue.waiting_bytes += ticket.byte_count
        if ticket.since_s > queue.overflowed_at + _OVERFLOW_S:
            queue.abandoned_bytes = 0
        if queue.abandoned_bytes >= self.waiting_bytes_max / 2:
            self._refuse_newcomers(queue)
        while queue.waiting_bytes > self.waiting_bytes_max * (PATIENT_EXCESS if queue.is_patient else 1):
            self._overflow(queue, next(iter(queue.waiting)))
        while hopeless := queue.hopeless(ticket.since_s):
            self._refuse(queue, hopeless)
        self._sweep_later()

    def wait_s(self, name: Hashable, arriving_bytes: int) -> float:
        """Estimate how long a request would wait behind the queue and `arriving_bytes` more."""
        queue, now = self._queues.get(name), self._runtime.now()
        return 0.0 if queue is None else queue.wait_s(queue.waiting_bytes + arriving_bytes, now)

    def backlog_s(self, name: Hashable, arriving_bytes: int) -> float:
        """Like `wait_s`, but it also knows an overload in its first moments, and one in which all fail."""
        queue, wait_s = self._queues.get(name), self.wait_s(name, arriving_bytes)
        if queue is None or not (queue.waiting and queue.running):
            return wait_s
        run_s = min(max(queue.run_s, self._runtime.now() - next(iter(queue.running)).since_s), _STALL_S)
        return max(wait_s, run_s * (queue.waiting_bytes + arriving_bytes) / queue.running_bytes)

    def refuse_unread(self, name: Hashable, timeout_s: float) -> Overloaded | None:
        """Return an error for a request that would only displace another. Refusing it before it is read
        costs far less. A request may still displace those that have more time than itself."""
        queue, now = self._queues.get(name), self._runtime.now()
        if queue is None or not queue.waiting or next(iter(queue.waiting)).deadline > now + timeout_s:
            return None
        share = _BACKLOG_SHARE if now < queue.refused_at + _OVERFLOW_S else 1
        if self.backlog_s(name, 0) <= share * timeout_s:
            return None
        queue.refused_at = now
        return Overloaded("more large writes arrive than the shard can finish in time", retry_after=1)

    def on_client_gone(self, ticket: Ticket, unread_bytes: int = 0) -> None:
        """Refuse a patient write if its queue is beyond the bound. Otherwise it still runs, as in Redis.

        Unread commands count too. Their clients' disconnects show only once they are read, so the shard would
        otherwise spend all its time on writes that nobody waits for."""
        queue = self._queues.get(ticket.queue_name)
        if queue is None or ticket not in queue.waiting:
            return
        if queue.waiting_bytes + unread_bytes > self.waiting_bytes_max:
            if ticket.byte_count <= 2 * LONG_BYTES:
                queue.abandoned_bytes += ticket.byte_count
            self._overflow(queue, ticket)

    def release(self, ticket: Ticket) -> None:
        """Call this when the request has ended, or when its caller has given up waiting."""
        if (queue := self._queues.get(ticket.queue_name)) is None:
            return
        if ticket in queue.running:
            queue.free_share_of(ticket)
            queue.run_s = self._runtime.now() - ticket.since_s
            queue.steady_run_s = min(queue.run_s, ticket.earlier_run_s)
        elif ticket.is_running:
            queue.blocked_bytes -= ticket.byte_count
        elif ticket in queue.waiting:
            queue.remove(ticket)
        ticket.is_running = False
        self._forget_recent(ticket)
        self._give_turns()
        self._advance(ticket.queue_name)

    def _may_start(self, name: Hashable, queue: _Queue) -> bool:
        """If only other queues' requests are in the way, this puts the queue in line."""
        if queue.running_bytes * len(self._queues) >= RUNNING_BYTES_MAX:
            return False
        if self._is_crowded:
            self._in_line.setdefault(name, self._runtime.now())
        return not self._is_crowded

    @property
    def _is_crowded(self) -> bool:
        return self._recent_bytes >= 1.5 * RUNNING_BYTES_MAX and len(self._recent) >= _RECENT_COUNT

    def _forget_recent(self, ticket: Ticket) -> None:
        if ticket in self._recent:
            del self._recent[ticket]
            self._recent_bytes -= ticket.byte_count

    def _give_turns(self) -> None:
        if self._is_giving_turns:
            return
        self._is_giving_turns = True
        while self._in_line and not self._is_crowded:
            name, since_s = self._in_line.popitem(last=False)
            if name in self._queues:
                self._queues[name].turn_s = self._runtime.now() - since_s
                self._advance(name)
        self._is_giving_turns = False

    def _advance(self, name: Hashable) -> None:
        # Avoid recursion: a request that fails at its start is released inside the loop below, which calls
        # this again.
        if (queue := self._queues.get(name)) is None or queue.is_advancing:
            return
        queue.is_advancing, now = True, self._runtime.now()
        while queue.waiting and self._may_start(name, queue):
            ticket = queue.next_to_start(now)
            if queue.is_too_late_for(ticket, now):
                self._refuse(queue, ticket)
            else:
                queue.remove(ticket)
                self._start(queue, ticket)
        queue.is_advancing = False
        if not (queue.waiting or queue.running or queue.blocked_bytes):
            del self._queues[name]

    def _start(self, queue: _Queue, ticket: Ticket) -> None:
        queue.running[ticket] = self._recent[ticket] = None
        self._recent_bytes += ticket.byte_count
        queue.running_bytes += ticket.byte_count
        ticket.deadline, ticket.earlier_run_s = queue.deadline_of(ticket), queue.run_s
        ticket.is_running, ticket.since_s = True, self._runtime.now()
        ticket.start(ticket)

    def _refuse_newcomers(self, queue: _Queue) -> None:
        """If many clients time out, waiting spares them no error, and their reconnects would swamp the node.
        A connection that is older than the overload has not timed out, so its writes keep waiting."""
        while queue.waiting_bytes > self.waiting_bytes_max:
            oldest = next((each for each in queue.waiting if each.connected_at > queue.waits_since_s), None)
            if oldest is None:
                return
            self._overflow(queue, oldest)

    def _overflow(self, queue: _Queue, ticket: Ticket) -> None:
        queue.overflowed_at = self._runtime.now()
        detail = f"{queue.waiting_bytes} bytes of large writes wait for the shard; see shard_queue_bytes_max"
        self._refuse(queue, ticket, detail)

    def _refuse(self, queue: _Queue, ticket: Ticket, detail: str = "") -> None:
        queue.remove(ticket)
        queue.refused_at = self._runtime.now()
        detail = detail or "other large requests have kept this one waiting until it could not finish in time"
        ticket.refuse(Overloaded(detail, retry_after=1))

    def _sweep_later(self) -> None:
        if not self._is_sweeping and self.waiting_bytes:
            self._is_sweeping = True
            self._runtime.call_later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._is_sweeping, now = False, self._runtime.now()
        while self._recent and now - (oldest := next(iter(self._recent))).since_s >= self._recent_s:
            self._forget_recent(oldest)
        self._give_turns()
        for name, queue in list(self._queues.items()):
            for ticket in [each for each in queue.waiting if queue.is_too_late_for(each, now)]:
                if ticket in queue.waiting:
                    self._refuse(queue, ticket)
            if queue.needs_probe(now):
                self._send_probe(name, queue)
        if self._budget is not None and self._budget.waiting_count:
            self._shorten_hanging(self._budget, now)
        self._sweep_later()

    def _shorten_hanging(self, budget: Budget, now: float) -> None:
        """Make room for the requests of other shards. A patient queue has its own group in the budget."""
        hanging = [each for each in self._queues.values() if each.hangs(now) and not each.is_patient]
        for queue in hanging:
            while queue.waiting_bytes * len(hanging) > _HANGING_SHARE * budget.bytes_max:
                detail = "the shard makes no progress, and others need the memory; see requests_bytes_max"
                self._refuse(queue, next(iter(queue.waiting)), detail)

    def _send_probe(self, name: Hashable, queue: _Queue) -> None:
        def on_answer(_: object, error: BaseException | None) -> None:
            queue.is_probing = False
            for ticket in earlier if error is None else ():
                # Blocked requests still take memory, so they have the same bound as at a shard's leader.
                if ticket in queue.running and queue.blocked_bytes < txn_waiters.BYTES_MAX:
                    queue.free_share_of(ticket)
                    queue.blocked_bytes += ticket.byte_count
                    self._forget_recent(ticket)
            self._advance(name)

        earlier, queue.is_probing = list(queue.running), True
        self._probe(name, on_answer)
