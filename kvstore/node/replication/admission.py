"""Admission control: decides when a large request starts, so that an overloaded node still finishes some.

Small writes share log entries, and get cheaper as more of them wait. Large ones do not. If all of them
started at once, all would finish after their deadlines. So only a few megabytes run at a time, and the rest
waits here, before anything is proposed. Small requests, such as keepalives and releases, never wait here.

Each shard has its own queue, so that one without a majority does not hold up the others. The oldest request
starts first while all can finish in time. Otherwise the newest does, because it has the most time left.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Overloaded

LARGE_BYTES: Final = 16 << 10
RUNNING_BYTES_MAX: Final = 4 << 20
"""The most bytes of large requests that run at once. The shards' queues share it equally, and each may exceed
its share by one request."""
WAITING_BYTES_MAX: Final = 64 << 20
SWEEP_S: Final = 0.05
_RESERVED_SHARE: Final = 0.25
"""At most this share of a request's timeout is reserved for running it. The estimate comes from the previous
request, which an election may have slowed, and that must not cause refusals afterwards."""


class _Write(Protocol):
    deadline: float
    done: Callable[[Any, BaseException | None], None] | None


W = TypeVar("W", bound=_Write)


@dataclass(slots=True, eq=False)
class Ticket:
    """One request. Either `start` or `refuse` is called, unless it is released first. Neither may raise."""

    shard: Hashable
    byte_count: int
    deadline: float
    start: Callable[[Ticket], None]
    refuse: Callable[[Overloaded], None]
    since_s: float = 0.0
    """When the request began to wait or, once it runs, when it began to run."""
    is_running: bool = False


@dataclass(slots=True)
class _Queue:
    waiting: OrderedDict[Ticket, None] = field(default_factory=OrderedDict)
    waiting_bytes: int = 0
    running_bytes: int = 0
    run_s: float = 0.0
    """How long the latest request took from its start to its release."""
    has_overflowed: bool = False
    """True from an overflow until the queue is empty. A Redis client does not say when it will give up, so
    the deadlines alone may not show an overload."""
    is_advancing: bool = False

    def remove(self, ticket: Ticket) -> None:
        del self.waiting[ticket]
        self.waiting_bytes -= ticket.byte_count
        self.has_overflowed &= bool(self.waiting)

    def next_to_start(self, now: float) -> Ticket:
        newest = next(reversed(self.waiting))
        all_done_s = self.run_s * (1 + self.waiting_bytes / (self.running_bytes + newest.byte_count))
        is_overloaded = self.has_overflowed or now + all_done_s > newest.deadline
        return newest if is_overloaded else next(iter(self.waiting))

    def is_too_late_for(self, ticket: Ticket, now: float) -> bool:
        reserved_s = min(max(self.run_s, 2 * SWEEP_S), _RESERVED_SHARE * (ticket.deadline - ticket.since_s))
        return now + reserved_s > ticket.deadline


class Admission:
    def __init__(self, runtime: Runtime, waiting_bytes_max: float = WAITING_BYTES_MAX) -> None:
        self._runtime = runtime
        self._waiting_bytes_max = waiting_bytes_max
        self._queues: dict[Hashable, _Queue] = {}
        self._is_sweeping = False

    @property
    def waiting_bytes(self) -> int:
        return sum(queue.waiting_bytes for queue in self._queues.values())

    def admit_write(
        self,
        shard: Hashable,
        byte_count: int,
        write: W,
        send: Callable[[W], None],
        refuse: Callable[[Overloaded], None],
    ) -> None:
        """Like `admit`, for a write that is released when its `done` is called."""

        def start(ticket: Ticket) -> None:
            write.done = partial(on_answer, ticket, write.done)
            send(write)

        def on_answer(ticket: Ticket, done: Any, answer: Any, error: BaseException | None) -> None:
            self.release(ticket)
            done(answer, error)

        self.admit(Ticket(shard, byte_count, write.deadline, start, refuse))

    def admit(self, ticket: Ticket) -> None:
        """Start the request now or later, or refuse it. After its start, the caller must `release` it."""
        queue = self._queues.setdefault(ticket.shard, _Queue())
        ticket.since_s = self._runtime.now()
        if not queue.waiting and self._has_room(queue):
            self._start(queue, ticket)
            return
        queue.waiting[ticket] = None
        queue.waiting_bytes += ticket.byte_count
        while self.waiting_bytes > self._waiting_bytes_max:
            longest = max(self._queues.values(), key=lambda each: each.waiting_bytes)
            longest.has_overflowed = True
            detail = f"more than {self._waiting_bytes_max} bytes of large writes wait on this node"
            self._refuse(longest, next(iter(longest.waiting)), detail)
        self._sweep_later()

    def wait_s(self, shard: Hashable, arriving_bytes: int) -> float:
        """Estimate how long a request would wait behind the queue and `arriving_bytes` more."""
        queue = self._queues.get(shard)
        if queue is None or not queue.waiting:
            return 0.0
        return queue.run_s * (queue.waiting_bytes + arriving_bytes) / max(1, queue.running_bytes)

    def release(self, ticket: Ticket) -> None:
        """Call this when the request has ended, or when its caller has given up waiting."""
        if (queue := self._queues.get(ticket.shard)) is None:
            return
        if ticket.is_running:
            ticket.is_running = False
            queue.running_bytes -= ticket.byte_count
            queue.run_s = self._runtime.now() - ticket.since_s
        elif ticket in queue.waiting:
            queue.remove(ticket)
        self._advance(ticket.shard, queue)

    def _has_room(self, queue: _Queue) -> bool:
        return queue.running_bytes * len(self._queues) < RUNNING_BYTES_MAX

    def _advance(self, shard: Hashable, queue: _Queue) -> None:
        # Avoid recursion: a request that fails at its start is released inside the loop below, which calls
        # this again.
        if queue.is_advancing:
            return
        queue.is_advancing, now = True, self._runtime.now()
        while queue.waiting and self._has_room(queue):
            ticket = queue.next_to_start(now)
            if queue.is_too_late_for(ticket, now):
                self._refuse(queue, ticket)
            else:
                queue.remove(ticket)
                self._start(queue, ticket)
        queue.is_advancing = False
        if not queue.waiting and not queue.running_bytes:
            del self._queues[shard]

    def _start(self, queue: _Queue, ticket: Ticket) -> None:
        queue.running_bytes += ticket.byte_count
        ticket.is_running, ticket.since_s = True, self._runtime.now()
        ticket.start(ticket)

    def _refuse(self, queue: _Queue, ticket: Ticket, detail: str = "") -> None:
        queue.remove(ticket)
        detail = detail or "other large requests have kept this one waiting until it could not finish in time"
        ticket.refuse(Overloaded(detail, retry_after=1))

    def _sweep_later(self) -> None:
        if not self._is_sweeping and self.waiting_bytes:
            self._is_sweeping = True
            self._runtime.call_later(SWEEP_S, self._sweep)

    def _sweep(self) -> None:
        self._is_sweeping, now = False, self._runtime.now()
        for queue in list(self._queues.values()):
            for ticket in [each for each in queue.waiting if queue.is_too_late_for(each, now)]:
                if ticket in queue.waiting:
                    self._refuse(queue, ticket)
        self._sweep_later()
