"""Lets the checks of an `AsyncLimiter` share requests, at little cost for each.

A burst must not look like an outage. So only a *window* of full requests is in flight, and the others wait
for their *turn*. A request's timeout begins when it is sent, and a busy event loop causes no timeout. A
request that waits for a shard's leader gives up its turn, and takes a new one for each retry.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from functools import cached_property
from typing import Any, Final, Literal, cast

from kvstore.apps.breaker import SILENCE_S, CircuitBreaker
from kvstore.client.aio.coalesce import Coalescer
from kvstore.client.aio.driver import Driver, event
from kvstore.client.aio.listening import ListeningClock, Timer, time_limit
from kvstore.client.batch import BATCH_BYTES_MAX
from kvstore.client.coalesce import (
    NO_SHARD,
    OPS_MAX,
    CoalescingQueue,
    Combiner,
    QueueKey,
    ShardCalls,
    send_group,
)
from kvstore.client.transport.exchange import Event, Failure, Fault, Send, Sleep
from kvstore.errors import Unavailable

WINDOW_MIN: Final = 2
"""How many full requests are in flight at first. A node answers them together, so more make all slower."""
WINDOW_MAX: Final = 64
"""The window grows up to this while requests spend their time on the network, and not at the node."""
TURN_S_MAX: Final = 10.0
"""A request that has waited this long for its turn is sent anyway. A retry in `_last_turns` fails instead."""
_ROUNDING_S: Final = 1e-6


class CheckCoalescer(Coalescer):
    """Only the first check of a request looks for a fork, the event loop and its queue. The others just join
    it. So all calls must have the same `combiner` and `limit_s`, and the owner must check the event loop and
    make a new object after a fork."""

    def __init__(self, driver: Driver, breaker: CircuitBreaker) -> None:
        super().__init__(driver)
        self._breaker = breaker
        self._queue: CoalescingQueue[Any] | None = None
        self._full = set[ShardCalls]()
        """The full requests that are in flight or wait for their turn."""
        self._turns: deque[asyncio.Future[bool]] = deque()
        """Each tells a waiting request whether it may be sent."""
        self._last_turns: deque[asyncio.Future[bool]] = deque()
        """Like `_turns`, for retries while the cluster answers other checks. They wait behind all new
        checks."""
        self._held: dict[ShardCalls, asyncio.Future[bool]] = {}
        """The unfinished requests that wait or have waited for their first turn, with that turn."""
        self._window = WINDOW_MIN
        self._quickest_s = math.inf
        self._round_trip_s = math.inf
        """The quickest answer before the present burst. Within one, a slow node looks like a far one."""

    @cached_property
    def clock(self) -> ListeningClock:
        return ListeningClock(self._driver.check_loop())

    def combine(self, combiner: Combiner, call: bytes, limit_s: float) -> asyncio.Future[Any]:
        queue = self._queue
        if queue is None or queue.group is None or len(call) > BATCH_BYTES_MAX // 2:
            waiter = cast("asyncio.Future[Any]", super().combine(combiner, call, limit_s))
            self._queue, _ = self._queues.route_keyless(combiner, call, limit_s)
            self._new_future = waiter.get_loop().create_future
            return waiter
        waiter = self._new_future()
        queue.group.add(call, NO_SHARD, limit_s, waiter)
        if queue.group.is_full:
            self._leave(queue.key, queue.group)
        return waiter

    async def within(self, answer: asyncio.Future[Any], timeout_s: float) -> Any:
        """Wait for the answer to a check. One that must wait for its turn does so for at most `timeout_s`,
        and has that time again for the answer. Raises: TimeoutError."""
        timer: Timer

        def on_due() -> None:
            nonlocal timer
            turn = next((turn for part, turn in self._held.items() if answer in part.calls), None)
            if turn is None:
                scope.reschedule(0)
                return
            if not turn.done():
                self._turns.remove(turn)
                turn.set_result(True)
            timer = clock.call_at(clock.time() + timeout_s, lambda: scope.reschedule(0))

        with self.clock as clock:
            async with asyncio.timeout(None) as scope:
                timer = clock.call_at(clock.time() + timeout_s, on_due)
                try:
                    return await answer
                finally:
                    timer.cancel()

    async def _run(
        self, queue_key: QueueKey, parts: list[ShardCalls], began_at: float, on_answer: Callable[[int], None]
    ) -> None:
        [part] = parts
        with self.clock:
            if len(part.calls) < OPS_MAX:
                await self._ask(queue_key, part, on_answer)
                return
            if not self._full:
                self._window, self._round_trip_s = WINDOW_MIN, self._quickest_s
            try:
                await self._take_turn(part, "new")
                await self._ask(queue_key, part, on_answer)
            finally:
                self._held.pop(part, None)
                self._end_turn(part)

    @property
    def _in_flight_count(self) -> int:
        return len(self._full) - len(self._turns) - len(self._last_turns)

    def _end_turn(self, part: ShardCalls) -> None:
        """After a failure, the requests that are still in flight decide whether it is an outage."""
        self._full.discard(part)
        if self._breaker.is_healthy:
            while self._in_flight_count < self._window and (turns := self._turns or self._last_turns):
                turns.popleft().set_result(True)
        elif not self._in_flight_count:
            while turns := self._turns or self._last_turns:
                turns.popleft().set_result(False)

    def _adjust_window(self, took_s: float) -> None:
        """The window can double in one round trip, so it grows only while answers are far from late."""
        self._quickest_s = min(self._quickest_s, took_s)
        # Even if so quick an answer spent all its time at the node, twice the load is answered in time.
        trip_s = self._quickest_s if self._quickest_s < SILENCE_S / 3 else self._round_trip_s
        if trip_s >= SILENCE_S or took_s - trip_s >= min(trip_s, (SILENCE_S - trip_s) / 4):
            self._window = max(WINDOW_MIN, self._window - 1)
        elif self._turns:
            self._window = min(WINDOW_MAX, self._window + 1)

    async def _take_turn(self, part: ShardCalls, place: Literal["first", "new", "last"]) -> None:
        self._full.add(part)
        if self._in_flight_count <= self._window:
            return
        turns, turn = self._last_turns if place == "last" else self._turns, self.clock.loop.create_future()
        turns.insert(0 if place == "first" else len(turns), turn)
        if place == "new":
            self._held[part] = turn
        try:
            async with time_limit(self.clock, self.clock.time() + TURN_S_MAX):
                if not await asyncio.shield(turn):
                    now = self.clock.loop.time()
                    self._breaker.failed(now, now)
                    raise Unavailable("the checks before this one got no verdict")
        except TimeoutError:
            if place == "last":
                raise Unavailable(f"the retry of a check got no turn within {TURN_S_MAX:g} s") from None
        finally:
            if turn.cancel():
                turns.remove(turn)

    async def _ask(self, queue_key: QueueKey, part: ShardCalls, on_answer: Callable[[int], None]) -> None:
        driver, clock, start = self._driver, self.clock, event()
        # The plan's time begins at the loop's, because the routes and the circuit breaker go by that.
        offset_s = start.now - clock.time()
        waiters = cast("dict[asyncio.Future[Any], bytes]", part.calls)
        has_results, is_full, answer_count = False, part in self._full, self._breaker.answer_count

        def waits_for_shard() -> bool:
            is_late = has_results and clock.time() + offset_s - start.now >= SILENCE_S
            return is_late or any(each.done() and not each.cancelled() for each in waiters)

        async def perform(effect: Send | Sleep) -> Event:
            nonlocal has_results, offset_s
            if part in self._full and waits_for_shard():
                self._end_turn(part)
            if isinstance(effect, Send):
                if is_full and part not in self._full:
                    # If no check was answered meanwhile, this may be an outage. Then the retry goes first,
                    # because its failure ends the wait of all other requests.
                    is_served = self._breaker.answer_count > answer_count
                    await self._take_turn(part, "last" if is_served else "first")
                sent_at = clock.time()
                outcome = await driver.connections.exchange(effect, clock)
                if isinstance(outcome, Failure) and outcome.fault is Fault.TIMED_OUT:
                    # The node had all of this time, even if the clock stood still.
                    offset_s += max(0.0, sent_at + effect.timeout_s + _ROUNDING_S - clock.time())
                happened = event(outcome)
                has_results = happened.reply is not None and happened.reply.status == 200
            else:
                happened = await driver.perform(effect)
            return happened._replace(now=clock.time() + offset_s)

        await driver.share(send_group(driver.core, queue_key, [part], start.now, on_answer, start), perform)
        if self._breaker.is_healthy:
            self._adjust_window(clock.loop.time() - start.now)
