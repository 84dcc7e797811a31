"""The asyncio side of `coalesce`: calls wait on futures, and a task sends each group.

A *coalescing queue* tracks the requests in flight to one node. A *group* holds the calls that wait behind
those requests, to be sent together.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from kvstore.base import forks
from kvstore.client import coalesce
from kvstore.client.aio.driver import Driver, event
from kvstore.client.aio.listening import ResponseTimer
from kvstore.client.coalesce import (
    NO_SHARD,
    CoalescingQueue,
    CoalescingQueues,
    Combiner,
    Group,
    InFlight,
    QueueKey,
    ShardCalls,
    Shareable,
)
from kvstore.client.op import Operation
from kvstore.client.transport.plan import ATTEMPT_S_MIN, ApiCall

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


UNROUTED_MAX = 64
"""How many operations a new client sends alone at once. The others wait for its routes, to share requests."""


class _TimedGroup(Group):
    timer: asyncio.TimerHandle | None = None


class Coalescer(forks.PerProcess):
    def __init__(self, driver: Driver) -> None:
        super().__init__()
        self._driver = driver
        self._queues: CoalescingQueues[_TimedGroup] = CoalescingQueues(driver.core)
        self._unrouted = asyncio.Semaphore(UNROUTED_MAX)
        self._tasks = set[asyncio.Task[None]]()

    def _on_fork(self) -> None:
        """Forget the parent's requests, which are not in flight in this process."""
        self._queues = CoalescingQueues(self._driver.core)
        self._unrouted = asyncio.Semaphore(UNROUTED_MAX)

    def call[T](self, call: Operation[T] | ApiCall[T], within: Duration | None) -> Awaitable[T]:
        """Send a call, sharing a request with concurrent calls if possible. The result must be awaited at
        once. This is a plain function, so that most reads cost only a future and no coroutine."""
        limit_s = self._driver.limit(within)
        loop = self._driver.check_loop()
        self._notice_fork()
        now = loop.time()
        route = self._queues.route(call, limit_s, now)
        if route is None:
            if isinstance(call, Operation) and limit_s > ATTEMPT_S_MIN and self._lacks_route(call):
                return self._call_unrouted(call, limit_s)
            return self._driver.call_within(call.as_call(), limit_s)
        queue, shard = route
        group = queue.group
        if group is None:
            group = queue.group = _TimedGroup(now)
            if not queue.awaited_count:
                return self._go_first(queue, group, call, shard, limit_s)
            group.timer = loop.call_later(self._queues.hold_s, self._leave, queue.key, group)
        waiter: asyncio.Future[T] = loop.create_future()
        part = group.add(call, shard, limit_s, waiter)
        if group.is_full:
            self._leave(queue.key, group)
        return self._outcome(waiter, part, call) if call.is_write else waiter

    async def _outcome[T](self, waiter: asyncio.Future[T], part: ShardCalls, call: Shareable) -> T:
        try:
            return await waiter
        except asyncio.CancelledError:
            part.give_up(self._driver.core, call, waiter.get_loop().time())
            raise

    def combine(self, combiner: Combiner, call: bytes, limit_s: float) -> Awaitable[Any]:
        """Send a call without a key together with concurrent ones. The request goes on if the caller is
        cancelled."""
        loop = self._driver.check_loop()
        self._notice_fork()
        queue, is_alone = self._queues.route_keyless(combiner, call, limit_s)
        group = _TimedGroup(loop.time()) if is_alone else queue.group
        if group is None:
            group = queue.group = _TimedGroup(loop.time())
            hold_s = self._queues.hold_s if queue.awaited_count else 0
            group.timer = loop.call_later(hold_s, self._leave, queue.key, group)
        waiter = loop.create_future()
        group.add(call, NO_SHARD, limit_s, waiter)
        if is_alone or group.is_full:
            self._leave(queue.key, group)
        return waiter

    def _lacks_route[T](self, call: Operation[T]) -> bool:
        core = self._driver.core
        return core.is_routing and core.routes.shard_of(call.key) is None

    async def _call_unrouted[T](self, call: Operation[T], limit_s: float) -> T:
        """Send a call whose route is not known yet. Only a few such calls run at once.

        The others wait for a slot, for less than a quarter of their timeout. The routes usually arrive in
        that time. The wait counts from the next turn of the event loop, because starting a large burst of
        calls can take longer than the wait, and each call would then open its own connection."""
        slots, loop = self._unrouted, asyncio.get_running_loop()
        if not slots.locked():
            async with slots:
                return await self._driver.call_within(call.as_call(), limit_s)
        began_at = loop.time()

        def send_alone() -> Awaitable[T]:
            # The wait does not count against the timeout, unless no node was reachable meanwhile. In that
            # case the call would have spent the time on failed attempts anyway.
            lost_s = loop.time() - began_at if self._driver.core.refused_at >= began_at else 0.0
            return self._driver.call_within(call.as_call(), limit_s - lost_s)

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as waiting:
                timer = ResponseTimer(loop, (limit_s - ATTEMPT_S_MIN) / 4, lambda: waiting.reschedule(0))
                try:
                    await slots.acquire()
                finally:
                    timer.cancel()
            try:
                if self._lacks_route(call):
                    return await send_alone()
            finally:
                slots.release()
        return await (send_alone() if self._lacks_route(call) else self.call(call, limit_s))

    async def _go_first[T](
        self,
        queue: CoalescingQueue[_TimedGroup],
        group: _TimedGroup,
        call: Operation[T] | ApiCall[T],
        shard: int,
        limit_s: float,
    ) -> T:
        """Send a call that has no request ahead of it."""
        try:
            # Yield once, so that other calls made in this loop iteration can join the group. This is common
            # when one response has woken many callers.
            await asyncio.sleep(0)
        except BaseException:
            self._leave(queue.key, group)
            raise
        if group.count and not group.has_left:
            waiter: asyncio.Future[T] = asyncio.get_running_loop().create_future()
            part = group.add(call, shard, limit_s, waiter)
            self._leave(queue.key, group)
            return await self._outcome(waiter, part, call)
        if queue.group is group:
            queue.group = None
        shared = self._queues.send(queue.key, {shard}, group.began_at)
        try:
            return await self._driver.call_within(call.as_call(), limit_s)
        finally:
            self._answered(shared, shard)

    def _answered(self, shared: InFlight[_TimedGroup], shard: int) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return  # The loop has stopped, and the garbage collector is closing the unfinished task.
        group = self._queues.answered(shared, shard, loop.time())
        if group is not None:
            # Send the group two loop iterations from now. The callers that this response wakes run in the
            # next one, so their new calls can still join.
            loop.call_soon(loop.call_soon, self._leave, shared.queue.key, group)

    def _leave(self, queue_key: QueueKey, group: _TimedGroup) -> None:
        if group.timer is not None:
            group.timer.cancel()
        loop = asyncio.get_running_loop()
        left = self._queues.leave(queue_key, group, loop.time())
        if left is not None:
            task = loop.create_task(self._send(*left, group.began_at), name="kvstore-calls")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _send(self, shared: InFlight[_TimedGroup], parts: list[ShardCalls], began_at: float) -> None:
        on_answer = partial(self._answered, shared)
        try:
            await self._run(shared.queue.key, parts, began_at, on_answer)
        except Exception as error:  # noqa: BLE001 - the callers raise it; a KvError would pass for an outage
            for part in parts:
                part.fail(error)
                on_answer(part.shard)
        except asyncio.CancelledError:
            for part in parts:
                part.abandon()
                on_answer(part.shard)
            raise

    def _run(
        self, queue_key: QueueKey, parts: list[ShardCalls], began_at: float, on_answer: Callable[[int], None]
    ) -> Awaitable[object]:
        plan = coalesce.send_group(self._driver.core, queue_key, parts, began_at, on_answer, event())
        return self._driver.share(plan)
