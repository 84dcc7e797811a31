"""The `Runtime` of a real process: the asyncio loop, CLOCK_BOOTTIME, and worker threads. Each thread has a
name, such as "wal", and a queue of blocking work.

A switch to a thread costs about 40 us, so callers batch their work, and results that pile up while the loop
is busy are delivered in one wake-up. Workers are daemon threads, because a thread in a hung fdatasync cannot
be stopped and must not keep the process from ending (pitfall 22 in docs/pitfalls.md).
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from random import Random
from typing import Any

from kvstore.base.runtime.protocols import Timer

type Work = Callable[[], Any]
type Done = Callable[[Any, BaseException | None], None]

_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))

boottime: Callable[[], float] = time.monotonic if _CLOCK is None else partial(time.clock_gettime, _CLOCK)
"""Seconds since boot, including suspends."""


async def wait_at_most(event: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


def run_on_best_loop[T](main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but on uvloop if that is installed."""
    try:
        import uvloop
    except ImportError:
        return asyncio.run(main)
    return uvloop.run(main)


class Worker:
    """One thread that runs pieces of work in order."""

    def __init__(self, name: str, deliver: Callable[[Done, Any, BaseException | None], None]) -> None:
        self._deliver = deliver
        self._queue: SimpleQueue[tuple[Work, Done] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=f"kv-{name}", daemon=True)
        self._thread.start()

    def put(self, work: Work, done: Done) -> None:
        self._queue.put((work, done))

    def stop(self) -> None:
        """Let the thread end once it has finished the queued work."""
        self._queue.put(None)

    def join(self, timeout_s: float) -> bool:
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while (job := self._queue.get()) is not None:
            work, done = job
            try:
                result, error = work(), None
            except BaseException as raised:  # noqa: BLE001 - passed to `done` on the loop
                result, error = None, raised
            self._deliver(done, result, error)
            # Otherwise these variables would keep the finished job's data in memory until the next job.
            del job, work, done, result, error


class AioRuntime:
    """`Runtime` on the running event loop. Create it on the loop, `stop` it at the end."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None = None, *, seed: int | None = None) -> None:
        self._loop = loop or asyncio.get_running_loop()
        self.rng = Random(seed)
        self.now: Callable[[], float] = boottime
        self.wall_s: Callable[[], float] = time.time  # noqa: TID251 - for users' dates only
        self._workers: dict[str, Worker] = {}
        self._completions: deque[tuple[Done, Any, BaseException | None]] = deque()
        self._wake_lock = threading.Lock()
        self._is_wake_scheduled = False
        self._is_stopped = False

    def call_soon(self, callback: Callable[..., None], *args: Any) -> None:
        self._loop.call_soon(callback, *args)

    def call_later(self, delay_s: float, callback: Callable[..., None], *args: Any) -> Timer:
        return self._loop.call_later(delay_s, callback, *args)

    def in_thread(self, work: Work, done: Done, *, thread: str) -> None:
        """Run `work` in the named thread, then `done(result, error)` on the loop. Ignored after `stop`."""
        if self._is_stopped:
            return
        worker = self._workers.get(thread)
        if worker is None:
            worker = self._workers[thread] = Worker(thread, self._complete)
        worker.put(work, done)

    def stop(self, timeout_s: float = 5.0) -> list[str]:
        """Finish the queued work, deliver its results and end the threads. Blocks for at most about
        `timeout_s`, and returns the names of the threads that are still running."""
        self._is_stopped = True
        for worker in self._workers.values():
            worker.stop()
        deadline = boottime() + timeout_s
        hung = [
            name for name, worker in self._workers.items() if not worker.join(max(0.0, deadline - boottime()))
        ]
        self._deliver_all()
        return hung

    def _complete(self, done: Done, result: Any, error: BaseException | None) -> None:
        self._completions.append((done, result, error))
        with self._wake_lock:
            if self._is_wake_scheduled:
                return
            self._is_wake_scheduled = True
        try:
            self._loop.call_soon_threadsafe(self._deliver_all)
        except RuntimeError:
            # The loop is closed, so the results cannot be delivered.
            self._completions.clear()

    def _deliver_all(self) -> None:
        with self._wake_lock:
            self._is_wake_scheduled = False
        while self._completions:
            done, result, error = self._completions.popleft()
            try:
                done(result, error)
            except Exception as failure:  # noqa: BLE001 - the remaining callbacks must still run
                self._loop.call_exception_handler(
                    {"message": "completion of threaded work failed", "exception": failure}
                )
