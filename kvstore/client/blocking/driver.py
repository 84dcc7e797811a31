"""Runs plans with blocking I/O: performs each effect and passes its outcome back to the plan.

A plan is a generator that yields I/O requests, called effects; see `client/transport/plan.py`.
"""

import random
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any

from kvstore.base import forks
from kvstore.base.forks import now_s
from kvstore.base.interruptions import Latch, SafeLock, ignoring, start
from kvstore.client.base.driver import FINISH_LOOK_S, BaseDriver, check_pause
from kvstore.client.blocking.http import Pool, Stream
from kvstore.client.transport.exchange import (
    CLIENT_CLOSED,
    CLOSED,
    QUIET,
    Event,
    Failure,
    Fault,
    Open,
    Pending,
    Receive,
    Reply,
    Send,
    Sleep,
    Spawn,
)
from kvstore.client.transport.plan import Plan
from kvstore.client.transport.session import BACKGROUND_S_MAX, end_session
from kvstore.errors import KvError, Unavailable

if TYPE_CHECKING:
    from kvstore.client.transport.reachability import Probes
    from kvstore.client.transport.sharing import SharedPlan


THREADS_MAX = 16
"""The maximum number of concurrent requests of one batch."""
SOON_S = 0.1
"""The delay of `soon`. A lock, lease or job that ends within this time needs no thread of its own."""
SURVEY_JOINS_S = 0.25
"""How long the first calls of the main thread together wait for surveys to end."""
SURVEY_END_S = 0.1
"""How long `close` waits for surveys. Closing the pool ends them at once, unless they are connecting."""
INTERRUPT_S = 0.5
"""How soon a request to a silent node notices that its plan was interrupted."""
GRACE_S = 0.002
"""A thread that reads a response shared by several calls may get its own result first. It then waits this
long for the remaining results, before it leaves the reading to a background thread."""


def event(outcome: Reply | Failure | bytes | None = None) -> Event:
    """Return the event for an effect's outcome, with the current time and a new random number."""
    return Event.of(now_s(), random.random(), outcome)


class Driver(BaseDriver):
    """The driver of a `Client`. It is thread-safe."""

    event = staticmethod(event)

    def _reset(self) -> None:
        super()._reset()
        self._pool = Pool(self._tls, self._token)
        self._claims_pool = Pool(self._tls, self._token)
        """The connections of `claim`, which are closed before the others."""
        self._own_pools: set[Pool] = set()
        self._soon: dict[Callable[[], bool], None] = {}
        self._claimants: dict[Latch, int] = {}
        """For each running `claim`: a latch that is set at its end, and the id of its thread."""
        self._sleepers: dict[Latch, Pool] = {}
        self._lock = SafeLock(threading.RLock())
        self._threads: list[tuple[threading.Thread, Latch]] = []
        self._surveys: list[threading.Thread] = []
        self._joins_left_s = SURVEY_JOINS_S
        self._probes: dict[Generator[bool], None] = {}

    def _on_fork(self) -> None:
        parents = self._pool
        parents.abandon()
        for pool in (self._claims_pool, *self._own_pools):
            pool.abandon()
        self._reset()
        self._pool.is_closed = self._claims_pool.is_closed = parents.is_closed
        self.is_finishing = self.is_closing = parents.is_closed

    @property
    def pool(self) -> Pool:
        self._notice_fork()
        return self._pool

    @property
    def lock(self) -> SafeLock:
        """Held while a plan advances, never during I/O, because plans share the routes and sessions. It is
        reentrant, so that a signal handler can make a call while the interrupted thread holds it."""
        self._notice_fork()
        return self._lock

    def close(self) -> None:
        self._notice_fork()
        self.is_finishing = True
        with self._unlocked():
            try:
                until = now_s() + self.timeout_s
                while self._owes_acks() and now_s() < until:
                    self._sleep(FINISH_LOOK_S, self._pool)
            finally:
                self._close()

    @contextmanager
    def _unlocked(self) -> Iterator[None]:
        """A signal handler may run while its thread holds the lock, which the threads that it waits for
        need."""
        depth = 0
        try:
            with ignoring(RuntimeError):  # This thread does not hold it, or no longer.
                while True:
                    self._lock.release()
                    depth += 1
            yield
        finally:
            for _ in range(depth):
                self._lock.acquire()

    def _close(self) -> None:
        """End the claims, wait briefly for background threads, end the session and close all connections."""
        until = now_s() + BACKGROUND_S_MAX
        with self._lock:
            self.is_closing = True
            claimants = list(self._claimants.items())
        try:
            for pool in (self._claims_pool, *self._own_pools):
                self.close_pool(pool)
            self._call_soon()
            for renewer in self.lapsed.copy():
                renewer.stop()
            for _, bell in self._threads:
                bell.set()
            for ended, thread_id in claimants:
                if thread_id != threading.get_ident():  # a signal handler cannot wait for its own thread
                    ended.wait(max(0.0, until - now_s()))
            for thread, _ in self._threads:
                if thread is not threading.current_thread():
                    thread.join(max(0.0, until - now_s()))
            if not self.pool.is_closed:
                self.drive(end_session(self.core))
        finally:
            self.close_pool(self.pool)
            self._advance_probes()
        until = now_s() + SURVEY_END_S
        for thread in self._surveys:
            if thread is not threading.current_thread():
                thread.join(max(0.0, until - now_s()))

    @contextmanager
    def own_pool(self) -> Iterator[Pool]:
        """Yield a separate connection pool to pass to `claim` and `pause`. Closing it with `close_pool` ends
        their waits, without closing the whole client."""
        self._notice_fork()
        self._own_pools.add(pool := Pool(self._tls, self._token))
        try:
            yield pool
        finally:
            self.close_pool(pool)
            self._own_pools.discard(pool)

    def close_pool(self, pool: Pool) -> None:
        self._notice_fork()
        pool.close()
        for bell, used in self._sleepers.copy().items():
            if used is pool:
                bell.set()

    def _pool_for_claims(self, own: Pool | None) -> Pool:
        """Return `own` if this process has opened it, and else the shared pool. A forked child must not use
        its parent's connections."""
        self._notice_fork()
        return own if own in self._own_pools else self._claims_pool

    def claim[T](
        self, plan: Plan[T], give_up: Callable[[], Plan[None] | None], pool: Pool | None = None
    ) -> T:
        def end() -> None:
            with self._lock:
                self._claimants.pop(ended, None)
            ended.set()

        ended = Latch()
        try:
            with self.lock:
                self._claimants[ended] = threading.get_ident()
            try:
                result = self.drive(plan, pool=self._pool_for_claims(pool))
            except KvError:
                if not self.is_closing:
                    raise
            if self.is_closing:
                raise Unavailable(CLOSED.detail, reason=CLIENT_CLOSED)
            end()
            return result
        except BaseException:
            try:
                if (undoing := give_up()) is not None:
                    self.in_background(undoing)
            finally:
                end()
            raise

    def pause(self, seconds: float, pool: Pool | None = None) -> None:
        self._sleep(seconds, self._pool_for_claims(pool))

    def _sleep(self, seconds: float, pool: Pool) -> None:
        """Sleep unless the pool is closed."""
        self._sleepers[bell := Latch()] = pool
        try:
            if not pool.is_closed:
                bell.wait(seconds)
        finally:
            self._sleepers.pop(bell, None)

    def in_thread(self, work: Callable[[], None], bell: Latch) -> threading.Thread:
        """Run `work` in a background thread. Closing the client sets `bell` and waits briefly for the
        thread."""
        try:
            thread = _start(work, "kvstore-background")
            with self.lock:
                self._threads = [each for each in self._threads if each[0].is_alive()]
                self._threads.append((thread, bell))
        except BaseException:
            bell.set()  # The thread may be running, and `close` may not know it.
            raise
        if self.is_closing:
            bell.set()
        return thread

    def soon(self, callback: Callable[[], bool]) -> None:
        """Call back within `SOON_S`, and again after each `SOON_S` while the callback returns True. One
        thread runs all such callbacks, and ends when none is left. `close` runs them too, so a callback may
        run in two threads at once, or after it has returned False."""

        def run() -> None:
            while not bell.wait(SOON_S):
                if not self._call_soon():
                    return
            self._call_soon()

        with self.lock:
            is_first = not self._soon
            try:
                self._soon[callback] = None
                if is_first:
                    bell = Latch()
                    self.in_thread(run, bell)
            except BaseException:
                self._soon.pop(callback, None)
                raise

    def _call_soon(self) -> bool:
        """Run the callbacks, and return whether any is left."""
        with self.lock:
            callbacks = list(self._soon)
        finished = [callback for callback in callbacks if not callback()]
        with self._lock:
            for callback in finished:
                self._soon.pop(callback, None)
            return bool(self._soon)

    def in_background(self, plan: Plan[Any], effect: Send | Sleep | None = None) -> threading.Thread | None:
        """Run a plan in a thread, from `effect` on if it has started. Its errors are ignored."""

        def run() -> None:
            with suppress(KvError):
                self.drive(plan, effect=effect)

        return self._aside(run)

    def _aside(self, work: Callable[[], None]) -> threading.Thread | None:
        """Run `work` in a background thread, or in this one if none can be started."""
        with ignoring(RuntimeError):
            return self.in_thread(work, Latch())
        work()
        return None

    def begin_survey(self, survey: Plan[None]) -> None:
        def run() -> None:
            with suppress(KvError):
                self.drive(survey)

        with ignoring(RuntimeError):
            thread = _start(run, "kvstore-survey")
            self._surveys = [each for each in (*self._surveys, thread) if each.is_alive()]

    def begin_probes(self, probes: Probes) -> None:
        """Probes get no thread, because a server may fork after a call. Later calls advance them."""
        self._probes[_polled(probes, self._pool, self._lock)] = None

    def _advance_probes(self) -> None:
        for each in self._probes.copy():
            with ignoring(ValueError):  # Another caller is running this generator.
                is_waiting = not self._pool.is_closed and next(each, False)
                if not is_waiting or self._pool.is_closed:
                    each.close()
                    self._probes.pop(each, None)

    def share(
        self,
        plan: SharedPlan,
        is_served: Callable[[], bool] = lambda: False,
        on_move: Callable[[], None] = lambda: None,
        stream: Stream | None = None,
        happened: Event | None = None,
    ) -> list[threading.Thread | None]:
        """Run a plan that sends several calls in one request, and return the threads of the plans it spawned.

        The plan moves to a background thread once this thread has its own result (`is_served()`), or is
        interrupted during I/O. `on_move` is then called, and that thread goes on with `stream` and
        `happened`. An interruption elsewhere ends the plan."""
        self._notice_fork()
        began_in, begun = self._process, []

        def move(happened: Event) -> None:
            def go_on() -> None:
                self.share(plan, stream=stream, happened=happened)

            self._aside(go_on)
            on_move()

        try:
            while True:
                forks.check_call(began_in)
                with self._lock:
                    effect = plan.send(happened) if happened is not None else next(plan)
                if isinstance(effect, Spawn):
                    begun.append(self.in_background(effect.plan, effect=effect.effect))
                    happened = event()
                    continue
                may_leave = False
                try:
                    match effect:
                        case Send() | Sleep():
                            happened = self.perform(effect)
                        case Open():
                            reply, stream = self.pool.open(effect)
                            happened = event(reply)
                        case Receive(wait_s):
                            assert stream is not None, "nothing was opened"
                            may_leave = is_served()
                            happened = event(stream.receive(min(GRACE_S, wait_s) if may_leave else wait_s))
                except BaseException:
                    move(event(Failure(Fault.LOST, "the thread that sent it was interrupted")))
                    raise
                if may_leave and happened.failure is not None and happened.failure.fault is Fault.TIMED_OUT:
                    move(happened)
                    return begun
        except StopIteration:
            if stream is not None:
                stream.close()
            return begun

    def share_all(self, plans: list[SharedPlan]) -> None:
        """Run plans concurrently to their ends. This uses no `ThreadPoolExecutor`, because that refuses work
        once the main thread has ended."""
        left, errors = iter(plans), list[Exception]()

        def run() -> None:
            for plan in left:
                for thread in filter(None, self.share(plan)):
                    thread.join()

        def assist() -> None:
            try:
                run()
            except Exception as error:  # noqa: BLE001 - raised in the caller's thread
                errors.append(error)

        try:
            started = []
            for _ in plans[1:THREADS_MAX]:
                with ignoring(RuntimeError):
                    started.append(_start(assist, "kvstore-batch"))
            run()
            for thread in started:
                thread.join()
        finally:
            plans.clear()  # After an interruption, no further plan begins.
        if errors:
            raise errors[0]

    def drive[T](
        self,
        plan: Plan[T],
        interrupt: Latch | None = None,
        *,
        effect: Send | Sleep | None = None,
        pool: Pool | None = None,
    ) -> T:
        """Run a plan and return its result.

        Args:
            interrupt: once this latch is set, the plan ends with Unavailable.
            effect: the pending effect of a plan that has already started.
        """
        self._notice_fork()
        pool = pool or self._pool
        # A closed client refuses only new plans. A plan that has started must continue, so that it can tell
        # its callers the outcome.
        if pool.is_closed and effect is None:
            plan.close()
            raise Unavailable(CLOSED.detail, reason=CLIENT_CLOSED)
        began_in, happened, has_paused = self._process, None, False
        try:
            while True:
                try:
                    if effect is None:
                        with self._lock:
                            effect = plan.send(happened) if happened is not None else next(plan)
                except StopIteration as end:
                    result: T = end.value
                    return result
                if pool.is_closed:
                    has_paused = check_pause(effect, has_paused)
                happened, effect = self.perform(effect, interrupt, pool), None
                forks.check_call(began_in)
        finally:
            with self._lock:
                plan.close()

    def perform(
        self, effect: Send | Sleep, interrupt: Latch | None = None, pool: Pool | None = None
    ) -> Event:
        pool = pool or self.pool
        if self._probes:
            self._advance_probes()
        pause_s = effect.seconds if isinstance(effect, Sleep) else 0.0
        if interrupt is not None:
            if interrupt.wait(pause_s):
                raise Unavailable("interrupted")
        elif pause_s:
            self._sleep(pause_s, pool)
        outcome = None if isinstance(effect, Sleep) else _exchange(pool, effect, interrupt)
        if self._probes:
            self._advance_probes()
            if isinstance(effect, Send):
                self._pool.wait_for_look_ups(effect.timeout_s / 4)
        if self._surveys and self._joins_left_s > 0 and isinstance(effect, Send):
            self._join_survey(self._surveys[-1], effect.timeout_s / 4)
        return event(outcome)

    def _join_survey(self, survey: threading.Thread, limit_s: float) -> None:
        """uWSGI forks after an import, and a thread that is busy then can hang the worker."""
        if survey.is_alive() and threading.current_thread() is threading.main_thread():
            began_at = now_s()
            survey.join(min(limit_s, self._joins_left_s))
            self._joins_left_s -= now_s() - began_at


def _exchange(pool: Pool, send: Send, interrupt: Latch | None) -> Reply | Failure:
    if interrupt is None:
        return pool.exchange(send)
    until = now_s() + send.timeout_s
    with closing(Pending(INTERRUPT_S)) as pending:
        while (outcome := pool.exchange(send._replace(pending=pending))) is QUIET:
            if interrupt.is_set():
                raise Unavailable("interrupted")
            send = send._replace(timeout_s=max(0.0, until - now_s()))
    return outcome


def _polled(probes: Probes, pool: Pool, lock: SafeLock) -> Generator[bool]:
    """Run a plan, and yield True wherever it would block."""
    with closing(probes), suppress(StopIteration):
        send = next(probes)
        while True:
            outcome = yield from pool.poll(send)
            with lock:
                send = probes.send(event(outcome))


def _start(work: Callable[[], None], name: str) -> threading.Thread:
    import kvstore.client.eager  # noqa: F401 - so that the thread imports nothing

    return start(work, name)
