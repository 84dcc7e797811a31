"""The world of a simulated cluster: virtual time, one heap of events, and seeded random numbers.

This module knows nothing about nodes. A `SimRuntime` belongs to one process: when the process is killed, none
of its scheduled callbacks run. The code that runs for every event avoids `max`, which is slow.
"""

import heapq
import math
from binascii import crc32
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

from kvstore.base.runtime.promises import Promise, log_if_bug
from tests.support.sim_files import Crashed

EPOCH_S = 1_800_000_000
"""The Unix time at which a world begins."""


class Event:
    __slots__ = ("args", "callback", "is_over")

    def __init__(self, callback: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.callback = callback
        self.args = args
        self.is_over = False
        """Whether the event has run or was cancelled."""

    def cancel(self) -> None:
        self.is_over = True


class World:
    """The clock and the event queue. Ties are broken by the order of scheduling, so a seed replays."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.now = 0.0
        self.events_run = 0
        self._heap: list[tuple[float, int, Event]] = []
        self._number = 0
        self.after_event: Callable[[], None] = lambda: None
        self.on_crash: Callable[[], None] | None = None
        """Called when a process crashes during an event. If None, `Crashed` propagates to the caller."""
        self.trace: list[str] | None = None
        self.digest = 0
        """Checksum of all network traffic and client answers. Updated only while tracing."""

    def at(self, when: float, callback: Callable[..., None], *args: Any) -> Event:
        self._number += 1
        event = Event(callback, args)
        heapq.heappush(self._heap, (when if when > self.now else self.now, self._number, event))
        return event

    def after(self, delay_s: float, callback: Callable[..., None], *args: Any) -> Event:
        return self.at(self.now + delay_s, callback, *args)

    def sleep(self, seconds: float) -> Promise[None]:
        woken: Promise[None] = Promise()
        self.after(seconds, woken.resolve, None)
        return woken

    def note(self, text: str) -> None:
        """Add a line to the trace. The digest in the line shows where two runs begin to differ."""
        if self.trace is not None:
            self.trace.append(f"{self.now:.6f} {self.digest:08x} {text}")

    def stir(self, said: bytes) -> None:
        """Mix `said` and the current time into the digest."""
        if self.trace is not None:
            self.digest = crc32(said, crc32(b"%a" % self.now, self.digest))

    @property
    def next_at(self) -> float:
        """The time of the next event, which may have been cancelled."""
        return self._heap[0][0] if self._heap else math.inf

    def run_until(self, end: float) -> None:
        while self._heap and self._heap[0][0] <= end:
            self._step()
        self.now = max(self.now, end)

    def run_while(self, condition: Callable[[], bool], limit_s: float, every_s: float = 0.0) -> bool:
        """Run until `condition` is false; return False if `limit_s` passes first. The condition is checked
        after each event, or once per `every_s`."""
        end = self.now + limit_s
        while condition():
            if not self._heap or self._heap[0][0] > end:
                self.now = end
                return not condition()
            self._step()
            if every_s:
                self.run_until(min(self.now + every_s, end))
        return True

    def _step(self) -> None:
        when, _number, event = heapq.heappop(self._heap)
        if event.is_over:
            return
        event.is_over = True
        self.now = when if when > self.now else self.now
        self.events_run += 1
        try:
            event.callback(*event.args)
        except Crashed:
            if self.on_crash is None:
                raise
            self.on_crash()
        self.after_event()


class DiskTimes:
    """How long the work of each thread takes, in seconds; faults make it slow or hang."""

    def __init__(self) -> None:
        self.low, self.high = 0.0001, 0.002
        self.hung_until = 0.0
        self.hung_thread: str | None = None
        """The only thread that hangs; None means all threads."""

    def slow_down(self, sync_s: float) -> None:
        """From now on each piece of work takes about `sync_s`."""
        self.low, self.high = 0.8 * sync_s, 1.2 * sync_s

    def recover(self) -> None:
        self.__init__()

    def sample(self, rng: Random, now: float, thread: str) -> float:
        hangs = self.hung_thread in (None, thread)
        return (max(0.0, self.hung_until - now) if hangs else 0.0) + rng.uniform(self.low, self.high)


class SimRuntime:
    """The `Runtime` of one process. Its clock may start anywhere and run a little fast or slow."""

    def __init__(self, world: World, name: str, rng: Random, disk: DiskTimes, rate: float = 1.0) -> None:
        self.world = world
        self.name = name
        self.rng = rng
        self.disk = disk
        self.rate = rate
        self.offset = 0.0
        self.wall_offset_s = 0.0
        self.is_alive = True
        self.paused_until = 0.0
        """The loop is paused until this time, or until `wake`."""
        self._late: list[Event] = []
        """Events that wait for the end of the pause."""
        self.busy_until = 0.0
        """The world time until which a blocking call occupies the loop."""
        self._is_in_thread = False
        self._thread_free_at: dict[str, float] = {}
        self.result_delay_s: Callable[[], float] | None = None
        """From the end of a thread's work until the loop has its result. Results keep their order."""
        self._results: deque[tuple[Callable[..., None], Any, BaseException | None]] = deque()
        self.on_run: Callable[[], None] = lambda: None
        self.in_progress: list[tuple[str, Callable[[], Any]]] = []

    def now(self) -> float:
        now, busy_until = self.world.now, self.busy_until
        return (now if now > busy_until else busy_until) * self.rate + self.offset

    def wall_s(self) -> float:
        return EPOCH_S + self.world.now + self.wall_offset_s

    def block(self, thread: str) -> None:
        """Account for a blocking disk call. Outside a thread, it delays everything else on the loop."""
        if not self._is_in_thread:
            start = max(self.world.now, self.busy_until)
            self.busy_until = start + self.disk.sample(self.rng, start, thread)
            self.paused_until = max(self.paused_until, self.busy_until)

    def when_done(self, callback: Callable[..., Any], *args: Any) -> Any:
        """Call back now, or, if the loop is blocked, at the end of the current turn."""
        if self.busy_until <= self.world.now:
            return callback(*args)
        self.world.at(self.busy_until, self._if_alive, callback, args)
        return True

    def _if_alive(self, callback: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if self.is_alive:
            callback(*args)

    def call_soon(self, callback: Callable[..., None], *args: Any) -> None:
        self.world.after(0.00001, self._run, callback, args)

    def call_later(self, delay_s: float, callback: Callable[..., None], *args: Any) -> Event:
        return self.world.after(delay_s / self.rate, self._run, callback, args)

    def _run(self, callback: Callable[..., None], args: tuple[Any, ...]) -> None:
        if not self.is_alive:
            return
        if self.put_off(self._run, callback, args):
            return
        self.on_run()
        callback(*args)

    def put_off(self, callback: Callable[..., None], *args: Any) -> bool:
        """Defer the callback if the process is paused. As after SIGSTOP, deferred events run in order."""
        if self.world.now >= self.paused_until:
            self._late.clear()
            return False
        self._late.append(self.world.at(self.paused_until, callback, *args))
        return True

    def wake(self) -> None:
        """End a pause now and run the deferred events."""
        late, self._late = self._late, []
        self.paused_until = self.busy_until
        for event in late:
            # Skip events that have already fired: an extended pause deferred them again as new events.
            if not event.is_over:
                event.cancel()
                self.world.after(0.0, event.callback, *event.args)

    def in_thread(
        self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None], *, thread: str
    ) -> None:
        start = max(self.world.now, self._thread_free_at.get(thread, 0.0))
        end = start + self.disk.sample(self.rng, start, thread)
        self._thread_free_at[thread] = end
        job = (thread, work)
        self.in_progress.append(job)
        self.world.at(end, self._finish, job, done)

    def _finish(
        self, job: tuple[str, Callable[[], Any]], done: Callable[[Any, BaseException | None], None]
    ) -> None:
        if not self.is_alive:
            return
        self.in_progress.remove(job)
        self._is_in_thread = True
        try:
            result, error = job[1](), None
        except Exception as raised:  # noqa: BLE001 - the node decides what an error means
            result, error = None, raised
            log_if_bug(raised)
        finally:
            self._is_in_thread = False
        if self.result_delay_s is None:
            self._run(done, (result, error))
            return
        self._results.append((done, result, error))
        self.world.after(self.result_delay_s(), self._run, self._deliver_oldest, ())

    def _deliver_oldest(self) -> None:
        done, result, error = self._results.popleft()
        done(result, error)

    def stop(self) -> None:
        self.is_alive = False
