"""The threads of `Queue.work`. The calling thread enforces their time limit."""

import inspect
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import TYPE_CHECKING, Any

import kvstore.client.eager  # noqa: F401 - so that the threads import nothing
from kvstore.base.forks import now_s
from kvstore.base.interruptions import SafeLock, start
from kvstore.client import steps
from kvstore.client.base.worker import BaseWorker
from kvstore.client.blocking.driver import Driver
from kvstore.client.slots import Slot

if TYPE_CHECKING:
    from kvstore.client.blocking.queue import Job

SIGNAL_CHECK_S = 0.5
"""How often the main thread wakes up. Python handles signals only there, even one that the kernel gave to
another thread."""
STUCK_S = 2.0
"""A thread is stuck if it has not returned this long after its time limit. Until then it may be reacting to
`job.lost`."""
RETURN_CHECK_S = 0.02
"""How often a delivery looks whether the late thread of the same item has returned."""
_NOT_PLAIN = "the handler must be a plain function, not a generator; for an async def, use AsyncClient"


class _Bell:
    """It is a bare lock, so that a signal handler may ring it."""

    def __init__(self) -> None:
        self._lock = SafeLock(threading.Lock())
        self._lock.acquire()

    def ring(self) -> None:
        with suppress(RuntimeError):  # already rung
            self._lock.release()

    def wait(self, seconds: float | None) -> None:
        self._lock.acquire(timeout=-1 if seconds is None else seconds)


class Worker(BaseWorker["Job"]):
    _driver: Driver
    _bell_type = _Bell

    def run(self) -> None:
        if inspect.iscoroutinefunction(self._handler) or inspect.isgeneratorfunction(self._handler):
            raise TypeError(_NOT_PLAIN)
        self._errors: list[BaseException] = []
        self._timed: dict[Slot, tuple[Job, float]] = {}
        """The running jobs that have a time limit, each with its deadline."""
        self._late: dict[Slot, tuple[Job, float]] = {}
        """The running jobs that have passed it, each with the time at which it was given back."""
        # `Thread.join` is not used, because it cannot safely be repeated after a Ctrl-C.
        self._started, self._ended, self._bell = set[Slot](), set[Slot](), _Bell()
        with self._working(), self._driver.own_pool() as self._pool, self._stop.calling(self._end_waits):
            try:
                for slot in self._slots.all:
                    start(partial(copy_context().run, self._run_slot, slot), "kvstore-worker")
                    self._started.add(slot)
                self._watch()
            finally:
                self._stop.set()
                self._watch()
        for job, _ in self._late.copy().values():
            job._renewer.leave()
        if self._errors:
            raise self._errors[0]

    @property
    def _lock(self) -> SafeLock:
        return self._driver.lock

    def _until_stopped(self, wait: Callable[..., Any], *given: Any) -> Any:
        return wait(*given, pool=self._pool)

    def _end_waits(self) -> None:
        self._driver.close_pool(self._pool)
        self._ring_all()

    def _watch(self) -> None:
        """Give back the jobs that pass their time limit, until all other threads have ended."""
        while True:
            with self._lock:
                now, limit_s = now_s(), self._limit_s or SIGNAL_CHECK_S
                for slot in [slot for slot, (_, deadline) in self._timed.items() if deadline <= now]:
                    job, _ = self._timed.pop(slot)
                    job._time_out(limit_s)
                    self._late[slot] = job, now
                if self._is_over() and self._started <= self._ended | self._late.keys():
                    return
                if sum(now >= since + STUCK_S for _, since in self._late.values()) == len(self._slots.all):
                    raise TimeoutError(
                        f"all threads of the worker of queue {self._queue.name!r} are stuck in jobs that "
                        f"have passed the time limit of {limit_s:g} s"
                    )
                wait_s = min(SIGNAL_CHECK_S, limit_s, *(at - now for _, at in self._timed.values()))
            self._bell.wait(wait_s)

    def _run_slot(self, slot: Slot) -> None:
        try:
            while job := steps.run(self._next_job(slot)):
                self._handle(slot, job)
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            self._errors.append(error)
        finally:
            if not self._stop.is_set:
                self._stop.set()
            with self._lock:
                self._ended.add(slot)
            self._bell.ring()

    def _handle(self, slot: Slot, job: Job) -> None:
        misuse = TypeError(_NOT_PLAIN)
        try:
            with job:
                result = self._call(slot, job)
                if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
                    raise misuse  # The handler's code has not run, so the job must not be acknowledged.
                self._on_success(slot, job)
        except Exception as error:
            if error is misuse:
                raise
            steps.run(self._on_failure(job, error))

    def _call(self, slot: Slot, job: Job) -> object:
        if self._limit_s is None:
            return self._handler(job)
        self._begin_timed(slot, job, self._limit_s)
        try:
            return self._handler(job)
        finally:
            with self._lock:
                self._timed.pop(slot, None)
                was_late = self._late.pop(slot, None)
            if was_late:
                job._renewer.leave()  # An ordered queue must have the item back before the next take.

    def _begin_timed(self, slot: Slot, job: Job, limit_s: float) -> None:
        """An item that always hangs must not take one thread after another. So a delivery fails while an
        earlier one runs here past its time limit, unless that returns before it counts as stuck."""
        while True:
            with self._lock:
                late_since = [since for late, since in self._late.values() if late.id == job.id]
                if not late_since:
                    self._timed[slot] = job, now_s() + limit_s
                    return
            if now_s() >= min(late_since) + STUCK_S:
                raise TimeoutError(
                    f"an earlier delivery of the item still runs, in spite of its time limit of {limit_s:g} s"
                )
            self._bells[slot].wait(RETURN_CHECK_S)
