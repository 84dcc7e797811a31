"""Keeps long work from blocking the event loop: it runs in slices, or in a thread if it cannot be divided."""

import logging
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Hashable, Iterable
from functools import partial
from typing import Any, Final

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Fatal, ReadTimeout

log = logging.getLogger(__name__)

SLICE_S: Final = 0.005
FIRST_PAUSE_S, LONGEST_PAUSE_S = 1.0, 60.0
"""Before a failed job runs again. The pause doubles."""

type Step = Callable[[], bool | None]
"""Does a little work, and returns True if it must be called again."""


class Turns:
    """Resumes one waiting coroutine per turn of the event loop, so that many long requests together delay a
    heartbeat no more than a single one does."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self._waiting: deque[Promise[None]] = deque()

    def next(self) -> Promise[None]:
        turn: Promise[None] = Promise()
        self._waiting.append(turn)
        if len(self._waiting) == 1:
            self.runtime.call_soon(self._give)
        return turn

    def _give(self) -> None:
        turn = self._waiting.popleft()
        if self._waiting:
            self.runtime.call_soon(self._give)
        turn.resolve(None)


class Slices:
    """Time-slices one long request, which must await `pause` between short steps."""

    def __init__(self, turns: Turns, deadline: float = math.inf) -> None:
        self._turns = turns
        self._now = turns.runtime.now
        self._deadline = deadline
        self._until = self._now() + SLICE_S

    async def pause(self) -> None:
        """Yield to other work if the time slice is used up. Raises `ReadTimeout` after the deadline."""
        if self._now() >= self._until:
            await self._turns.next()
            self._begin()

    async def in_thread[T](self, work: Callable[[], T], thread: str) -> T:
        """Run a step that cannot be divided in the named thread. `work` must not touch state that the
        event loop changes. Raises `ReadTimeout` after the deadline."""
        outcome: Promise[T] = Promise()

        def in_time() -> T:
            self._check_deadline()
            return work()

        self._turns.runtime.in_thread(in_time, outcome.settle, thread=thread)
        result = await outcome
        self._begin()
        return result

    def _begin(self) -> None:
        self._check_deadline()
        self._until = self._now() + SLICE_S

    def _check_deadline(self) -> None:
        if self._now() >= self._deadline:
            raise ReadTimeout("the request needs more work than fits into its deadline; nothing was changed")


class Backlog:
    """Time-slices work that consists of a short step for each of many callers.

    Steps run at once until they have used up a slice, so a few callers never wait. Further steps are queued,
    and get one slice in each turn of the event loop. Meanwhile new steps overtake them for only a quarter of
    a slice in each turn."""

    slice_s = 2 * SLICE_S
    """With less, the writes of a crowd are spread over too many log entries."""

    def __init__(self, runtime: Runtime) -> None:
        self.has_time = True
        """Whether a step may run at once."""
        self._runtime = runtime
        self._spent_s = 0.0
        self._queues: OrderedDict[Hashable, deque[Step]] = OrderedDict()
        self._is_scheduled = False

    def run(self, step: Step, queue: Hashable = None) -> None:
        while self.has_time:
            began_s = self._runtime.now()
            has_more = step()
            self.charge(began_s)
            if not has_more:
                return
        self.add(step, queue)

    def for_each[T](
        self, items: Iterable[T], visit: Callable[[T], None], then: Callable[[], None] = lambda: None
    ) -> None:
        """Visit the present items in order. `visit` must check that its item is still valid."""
        left = deque(items)

        def step() -> bool:
            visit(left.popleft())
            if not left:
                then()
            return bool(left)

        if left:
            self.run(step, step)
        else:
            then()

    def add(self, step: Step, queue: Hashable = None) -> None:
        """Run the step in a later turn, after the earlier ones of the named queue. The queues take turns."""
        if queue not in self._queues:
            self._queues[queue] = deque()
        self._queues[queue].append(step)
        self._schedule()

    def charge(self, began_s: float) -> None:
        """Count a step that has run at once."""
        self._spent_s += self._runtime.now() - began_s
        # The next turn resets the count. Asking for that after every step would slow a lone caller.
        if self._spent_s >= self.slice_s / 4:
            self.has_time = self._spent_s < self.slice_s
            self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._runtime.call_soon(self._run_slice)

    def _run_slice(self) -> None:
        queues, now = self._queues, self._runtime.now
        until = now() + self.slice_s
        try:
            while queues:
                name, steps = queues.popitem(last=False)
                step = steps.popleft()
                if steps:
                    queues[name] = steps
                if step():
                    queues.setdefault(name, steps).appendleft(step)
                if now() >= until:
                    break
        finally:
            self.has_time, self._spent_s, self._is_scheduled = True, 0.0, False
            if queues:
                self._spent_s = self.slice_s * 3 / 4
                self._schedule()


def run_job[**P](
    runtime: Runtime, job: Callable[P, Coroutine[Any, Any, None]], *args: P.args, **kwargs: P.kwargs
) -> None:
    """Start background work that can safely begin anew. If it raises anything but `Fatal`, that is logged,
    and it runs again after a pause."""

    async def until_done() -> None:
        pause_s = FIRST_PAUSE_S
        while True:
            try:
                return await job(*args, **kwargs)
            except Fatal:
                raise
            except Exception:
                log.exception("a background job has failed, and runs again in %.0f s", pause_s)
            await sleep(runtime, pause_s)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    detach(until_done())


def detach(work: Coroutine[Any, Any, None], _settled: object = None) -> None:
    """Start a coroutine that no caller awaits, and that must not run twice. Its error is raised when it ends,
    which stops the node."""
    try:
        waiting_for = work.send(None)
    except StopIteration:
        return
    waiting_for.on_done(partial(detach, work))
