"""The time and the memory that the answer to one request may take.

A few large reads run at once, and the others wait in line. So the first finish early and free their memory,
where sharing the processor would make all of them late. A read learns that it is large only from its first
page. If it then has to wait, it drops that page and later begins again, so that a waiting read holds nothing.
While memory is short, only the oldest of the running reads goes on. It waits for none of the others.
"""

from typing import Final, Protocol

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import Slices
from kvstore.errors import ReadTimeout
from kvstore.service.answer_budget import AnswerBytes
from kvstore.service.backend import Backend
from kvstore.service.context import Context

READ_S_MAX: Final = 300.0
"""Limits a whole read, including its time in the queue. Each wait for the shard has `timeouts.request_s`."""
RUNNING_MAX: Final = 4
SMALL_BYTES: Final = 1 << 16
"""An answer up to this size is built even if its client is slow to read earlier answers."""
POLL_S: Final = 0.02
"""A short queue is checked this often for clients that have caught up or disconnected."""


class Client(Protocol):
    """The receiver of an answer."""

    is_open: bool

    @property
    def has_room(self) -> bool:
        """Whether the backlog of unsent bytes is small enough to add a large answer."""


class MustWait(Exception):
    """The read is large. It must drop what it has, and await `Reading.wait` before it begins again."""


class LargeReads:
    """The queue of a node's large reads. A read with a slow client keeps its place but lets others pass."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.running: dict[Reading, None] = {}
        """The reads that are running, oldest first."""
        self._waiting: dict[Reading, Promise[None]] = {}
        self._is_polling = False

    def try_enter(self, reading: Reading) -> bool:
        if len(self.running) < RUNNING_MAX and reading.has_room:
            self.running[reading] = None
        return reading in self.running

    def wait(self, reading: Reading) -> Promise[None]:
        """Returns a promise that resolves when the read may run, or has ended."""
        turn = self._waiting[reading] = Promise[None]()
        self._poll_later()
        return turn

    def leave(self, reading: Reading) -> None:
        if reading in self.running:
            del self.running[reading]
            self._advance()

    def _advance(self) -> None:
        entered = []
        for reading in self._waiting:
            if len(self.running) == RUNNING_MAX:
                break
            if self.try_enter(reading):
                entered.append(reading)
        self._wake(entered)

    def _wake(self, readings: list[Reading]) -> None:
        for reading in readings:
            self.backend.runtime.call_soon(self._waiting.pop(reading).resolve, None)

    def _poll_later(self) -> None:
        if self._waiting and not self._is_polling:
            self._is_polling = True
            self.backend.runtime.call_later(POLL_S * (1 + len(self._waiting) / 1000), self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        now_s = self.backend.runtime.now()
        self._wake([each for each in self._waiting if each.is_over(now_s)])
        self._advance()
        self._poll_later()


class Reading:
    """Tracks one request's time and memory until its answer is built. Use it in a `with` statement."""

    def __init__(self, large_reads: LargeReads, context: Context, client: Client | None = None) -> None:
        self._large_reads = large_reads
        self._backend = backend = large_reads.backend
        self._context = context
        self._client = client
        self._slices = Slices(backend.turns)
        self._request_s = backend.config.timeouts.request_s
        self._ends_s = backend.runtime.now() + max(READ_S_MAX, self._request_s)
        self._page_count = 0
        self.may_wait = True
        """False for a request that writes. A request that waits in line must start over afterwards, which a
        write cannot do."""
        self.is_serializable = False
        """Whether any replica may answer, also one that differs from its leader."""
        self.byte_count = 0
        """The bytes of the keys and values read so far."""
        self.held = AnswerBytes(backend.answers)

    def __enter__(self) -> Reading:
        return self

    def __exit__(self, *_: object) -> None:
        self.held.hold(0)
        self._large_reads.leave(self)

    @property
    def has_room(self) -> bool:
        return self._client is None or self._client.has_room

    @property
    def deadline(self) -> float:
        """The deadline of the next wait for the shard."""
        return min(self._backend.runtime.now() + self._request_s, self._last_s())

    @property
    def foreign_bytes(self) -> int:
        """The bytes that the node's other answers hold, excluding reads that take turns with this one."""
        readings = {self, *self._large_reads.running} if self.may_wait else {self}
        return self._backend.answers.held_bytes - sum(each.held.count for each in readings)

    def is_over(self, now_s: float) -> bool:
        return now_s >= self._last_s() or not (self._client is None or self._client.is_open)

    async def pause(self) -> None:
        """Call this between short steps. Raises: ReadTimeout."""
        await self._slices.pause()
        self._check()

    async def sleep(self) -> None:
        """Waits a moment for memory. Raises: ReadTimeout."""
        await sleep(self._backend.runtime, POLL_S)
        self._check()

    async def before_page(self) -> None:
        """Call this before each page but the first. Raises: MustWait, ReadTimeout."""
        self._page_count += 1
        self._claim(is_long=self._page_count > 1)
        # A local replica answers synchronously, so yield to the event loop here.
        await self._backend.turns.next()
        self._check()
        while self._gives_way():
            await self.sleep()

    def after_page(self) -> None:
        """Call this after adding a page's size to `byte_count`. Raises: MustWait."""
        if self.byte_count > SMALL_BYTES:
            self._claim(is_long=False)

    async def wait(self) -> None:
        """Drops what was read, and waits in the queue of large reads. Raises: ReadTimeout."""
        self.byte_count = 0
        self.held.hold(0)
        await self._large_reads.wait(self)
        self._check()

    async def enter(self) -> None:
        """Takes a place among the large reads, before anything is read. Raises: ReadTimeout."""
        await self._backend.turns.next()
        self._check()
        if not self._large_reads.try_enter(self):
            await self.wait()

    def _claim(self, *, is_long: bool) -> None:
        """Registers this read as one of the running large reads, or raises MustWait if it has to queue. A
        short read skips this while memory is plentiful."""
        backend = self._backend
        is_plentiful = self.has_room and backend.answers.held_bytes < backend.limits.answers_bytes_max // 4
        if self.may_wait and (is_long or not is_plentiful) and not self._large_reads.try_enter(self):
            raise MustWait

    def _gives_way(self) -> bool:
        backend, running = self._backend, self._large_reads.running
        is_short = backend.answers.held_bytes >= backend.limits.answers_bytes_max // 2
        return is_short and self in running and self is not next(iter(running))

    def _last_s(self) -> float:
        timeout_s = self._context.timeout_s
        return self._ends_s if timeout_s is None else min(self._ends_s, self._context.started_s + timeout_s)

    def _check(self) -> None:
        if self.is_over(self._backend.runtime.now()):
            raise ReadTimeout("the client has left, or the request needs more time than it may take")
