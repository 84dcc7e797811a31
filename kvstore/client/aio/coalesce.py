"""How calls of the asyncio client wait for each other (`coalesce`)."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from kvstore import forks
from kvstore.client import coalesce
from kvstore.client.aio.driver import Driver, event
from kvstore.client.coalesce import Group, Lanes, Member, Place, Route, Shared
from kvstore.client.plan import Call
from kvstore.errors import KvError

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration

T = TypeVar("T")


class _TimedGroup(Group):
    timer: asyncio.TimerHandle | None = None


class Coalescer(forks.PerProcess):
    def __init__(self, driver: Driver) -> None:
        super().__init__()
        self._driver = driver
        self._lanes: Lanes[_TimedGroup] = Lanes(driver.core)
        self._tasks = set[asyncio.Task[None]]()

    def _on_fork(self) -> None:
        """A child has nothing under way, whatever its parent had."""
        self._lanes = Lanes(self._driver.core)

    async def call(self, call: Call[T], within: Duration | None) -> T:
        limit_s = self._driver.limit(within)
        self._driver.check_loop()
        self._notice_fork()
        now = asyncio.get_running_loop().time()
        route = coalesce.route_of(self._driver.core, call, limit_s, now)
        if route is None:
            return await self._driver.call_within(call, limit_s)
        place, shard = route
        lane = self._lanes.at(place)
        if lane.awaited_count or lane.group is not None:
            result: T = await self._join(route, call, limit_s)
            return result
        group = lane.group = _TimedGroup(now)
        try:
            # Let those come along who call in the same turn of the loop, as all do that one answer woke.
            await asyncio.sleep(0)
        except BaseException:
            self._leave(place, group)
            raise
        if group.members:
            waiter = self._join(route, call, limit_s)
            self._leave(place, group)
            result = await waiter
            return result
        lane.group = None
        shared = self._lanes.send(place, {shard}, now)
        try:
            return await self._driver.call_within(call, limit_s)
        finally:
            self._answered(shared, shard)

    def _join(self, route: Route, call: Call[Any], limit_s: float) -> asyncio.Future[Any]:
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[Any] = loop.create_future()

        def settle(outcome: Any) -> None:
            if waiter.done():
                return
            if isinstance(outcome, BaseException):
                waiter.set_exception(outcome)
            else:
                waiter.set_result(outcome)

        place, lane = route.place, self._lanes.at(route.place)
        group = lane.group
        if group is None:
            group = lane.group = _TimedGroup(loop.time())
            group.timer = loop.call_later(self._lanes.hold_s, self._leave, place, group)
        group.add(Member(call, route.shard, limit_s, settle, waiter.done))
        if group.is_full:
            self._leave(place, group)
        return waiter

    def _answered(self, shared: Shared[_TimedGroup], shard: int) -> None:
        loop = asyncio.get_running_loop()
        group = self._lanes.answered(shared, shard, loop.time())
        if group is not None:
            # Those whom this answer wakes run in the next turn of the loop, and may have more to ask.
            loop.call_soon(loop.call_soon, self._leave, shared.place, group)

    def _leave(self, place: Place, group: _TimedGroup) -> None:
        if group.timer is not None:
            group.timer.cancel()
        loop = asyncio.get_running_loop()
        left = self._lanes.leave(place, group, loop.time())
        if left is not None:
            task = loop.create_task(self._carry(*left, group.began_at), name="kvstore-calls")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _carry(self, shared: Shared[_TimedGroup], parts: list[list[Member]], began_at: float) -> None:
        told = partial(self._answered, shared)
        plan = coalesce.carry_all(self._driver.core, shared.place, parts, began_at, told, event())
        try:
            await self._driver.share(plan)
        except KvError as error:
            for part in parts:
                coalesce.fail_all(part, error)
                told(part[0].shard)
