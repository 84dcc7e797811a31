"""Runs plans on asyncio: performs each effect and passes its outcome back to the plan.

A plan is a generator that yields I/O requests, called effects; see `client/transport/plan.py`.
"""

# mypy: disable-error-code="override"

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakSet

from kvstore.base import forks
from kvstore.client.aio.http import Connections, Stream
from kvstore.client.base.driver import FINISH_LOOK_S, BaseDriver, check_pause
from kvstore.client.transport.exchange import (
    CLIENT_CLOSED,
    CLOSED,
    Event,
    Failure,
    Open,
    Receive,
    Reply,
    Send,
    Sleep,
    Spawn,
)
from kvstore.client.transport.plan import ApiCall, Plan, execute
from kvstore.client.transport.session import BACKGROUND_S_MAX, end_session
from kvstore.client.transport.sharing import SharedPlan
from kvstore.errors import KvError, Unavailable

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class OpenClaim(Protocol):
    def client_closes(self) -> None: ...


def event(outcome: Reply | Failure | bytes | None = None) -> Event:
    """Return the event for an effect's outcome, with the current time and a new random number."""
    return Event.of(asyncio.get_running_loop().time(), random.random(), outcome)


class Driver(BaseDriver):
    """Performs the I/O of an `AsyncClient`. Where `BaseDriver` declares a result, it returns an awaitable."""

    event = staticmethod(event)
    _inherited: tuple[object, ...] = ()

    def _reset(self) -> None:
        super()._reset()
        self.connections = Connections(self._tls, self._token)
        self.open_claims: WeakSet[OpenClaim] = WeakSet()
        """The leases, locks and leaderships to release when the client is closed."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self.at_next_call: list[Callable[[], None]] = []
        """Each begins a watch that was made outside of the event loop."""
        self._background = set[asyncio.Task[Any]]()
        self._cancelled_at_close = set[asyncio.Task[None]]()
        self._closing: asyncio.Task[None] | None = None
        self._claimants: dict[asyncio.Future[None], asyncio.Timeout] = {}
        """For each running `claim`: a future that is done at its end, and the scope that interrupts it."""
        self._has_begun_closing, self._has_closed = asyncio.Event(), asyncio.Event()

    def _on_fork(self) -> None:
        parents = self.connections
        # Keep the parent's objects alive. Their finalizers would remove sockets from the selector that this
        # child shares with its parent.
        self._inherited += (parents, self._loop, self._background, self._cancelled_at_close)
        self._reset()
        self.connections.is_closed = self.is_finishing = self.is_closing = parents.is_closed

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop in which the client was first used."""
        return self._loop

    def check_loop(self) -> asyncio.AbstractEventLoop:
        """Return the running loop. Raises RuntimeError if it is not the loop of the first call, to which
        connections and waiting calls belong."""
        self._notice_fork()
        loop = asyncio.get_running_loop()
        if self._loop is None:
            self._loop = loop
        if self._loop is not loop:
            raise RuntimeError(
                "an AsyncClient belongs to the event loop of its first call: make one in each asyncio.run. "
                "Each test has a loop of its own too, so make it when the application is built, not at "
                "import, and use a web framework's test client in a `with` block"
            )
        if self.at_next_call:
            starts, self.at_next_call = self.at_next_call, []  # Each of them comes here again.
            for start in starts:
                start()
        return loop

    async def close(self) -> None:
        """Close the client. Closing continues even if the caller is cancelled."""
        if self.connections.is_closed:
            return
        self.check_loop()
        if self._closing is None:
            self.is_finishing, self.is_closing = True, not self._owes_acks()
            self._closing = asyncio.get_running_loop().create_task(
                self._finish_and_close(), name="kvstore-close"
            )
        await asyncio.shield(self._closing)

    async def _finish_and_close(self) -> None:
        try:
            until = event().now + self.timeout_s
            while self._owes_acks() and event().now < until:  # noqa: ASYNC110 - costs the workers nothing
                await asyncio.sleep(FINISH_LOOK_S)
        finally:
            await self._close()

    async def _close(self) -> None:
        """End and release claims, wait briefly for background work, end the session and close all
        connections."""
        self.is_closing = True
        self._has_begun_closing.set()
        for each in list(self.open_claims):
            each.client_closes()
        for scope in self._claimants.values():
            scope.reschedule(0)
        try:
            if self._claimants:
                await asyncio.wait(list(self._claimants), timeout=BACKGROUND_S_MAX)
            if self._background:
                await asyncio.wait(self._background, timeout=BACKGROUND_S_MAX)
            await self.drive(end_session(self.core))
        finally:
            self._has_closed.set()
            for task in self._cancelled_at_close:
                task.cancel()
            await self.connections.close()

    async def claim[T](self, plan: Plan[T], give_up: Callable[[], Plan[None] | None]) -> T:
        ended = self.check_loop().create_future()
        try:
            if not self.is_closing:
                with suppress(TimeoutError):
                    async with asyncio.timeout(None) as self._claimants[ended]:
                        result = await self.drive(plan)
                    if not self.is_closing:
                        return result
            raise Unavailable(CLOSED.detail, reason=CLIENT_CLOSED)
        except BaseException:
            if (undoing := give_up()) is not None:
                self.in_background(undoing)
            raise
        finally:
            self._claimants.pop(ended, None)
            ended.set_result(None)

    async def pause(self, seconds: float) -> None:
        self.check_loop()
        await _wait(self._has_begun_closing, seconds)

    async def call[T](self, call: ApiCall[T], within: Duration | None) -> T:
        return await self.call_within(call, self.limit(within))

    async def call_within[T](self, call: ApiCall[T], limit_s: float) -> T:
        return await self.drive(execute(self.core, call, limit_s, event()))

    async def ready[T](self, result: T) -> T:
        return result

    def in_background(self, plan: Plan[Any]) -> asyncio.Task[None]:
        """Run a plan in a task. Its errors are ignored."""
        return self.in_task(self._try(plan))

    def begin_survey(self, survey: Plan[None]) -> None:
        if not self.is_closing:
            self.until_closed(self._try(survey), "kvstore-survey")

    def until_closed(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a task, which closing the client cancels."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._cancelled_at_close.add(task)
        task.add_done_callback(self._cancelled_at_close.discard)
        return task

    def in_task[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task, for which closing the client waits briefly."""
        task = asyncio.get_running_loop().create_task(work, name="kvstore-background")
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    async def _try(self, plan: Plan[Any]) -> None:
        with suppress(KvError):
            await self.drive(plan)

    async def share(
        self,
        plan: SharedPlan,
        perform: Callable[[Send | Sleep], Awaitable[Event]] | None = None,
        on_spawn: Callable[[asyncio.Task[None]], None] = lambda task: None,
    ) -> None:
        """Run a plan that sends several calls in one request. `on_spawn` gets the task of each plan that it
        spawns, for example to retry one of the calls."""
        self.check_loop()
        began_in = self._process
        stream: Stream | None = None
        happened: Event | None = None
        try:
            while True:
                effect = next(plan) if happened is None else plan.send(happened)
                match effect:
                    case Send() | Sleep():
                        happened = await (perform or self.perform)(effect)
                    case Open():
                        reply, stream = await self.connections.open(effect)
                        happened = event(reply)
                    case Receive():
                        assert stream is not None, "nothing was opened"
                        happened = event(await stream.receive(effect.timeout_s))
                    case Spawn():
                        on_spawn(self.in_task(self.drive(effect.plan, effect.effect)))
                        happened = event()
                forks.check_call(began_in)
        except StopIteration:
            return
        finally:
            plan.close()
            if stream is not None:
                stream.close()

    async def drive[T](self, plan: Plan[T], effect: Send | Sleep | None = None) -> T:
        """Run a plan and return its result. `effect` is the pending effect of a plan that has already
        started."""
        # A closed client refuses only new plans. A plan that has started must continue, so that it can tell
        # its callers the outcome.
        if self.connections.is_closed and effect is None:
            plan.close()
            raise Unavailable(CLOSED.detail, reason=CLIENT_CLOSED)
        self.check_loop()
        began_in, has_paused = self._process, False
        try:
            if effect is None:
                effect = next(plan)
            while True:
                if self.connections.is_closed:
                    has_paused = check_pause(effect, has_paused)
                happened = await self.perform(effect)
                forks.check_call(began_in)
                effect = plan.send(happened)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            plan.close()

    async def perform(self, effect: Send | Sleep) -> Event:
        if isinstance(effect, Sleep):
            await (_wait(self._has_closed, effect.seconds) if effect.seconds else asyncio.sleep(0))
            return event()
        return event(await self.connections.exchange(effect))


async def _wait(flag: asyncio.Event, seconds: float) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await flag.wait()
