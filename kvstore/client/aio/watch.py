"""Watches of the asyncio client."""

# ruff: noqa: ASYNC109 - how long a caller waits for a change is part of the interface.

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import asyncio
import math
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from kvstore.client.aio.driver import Driver, event
from kvstore.client.aio.http import Stream
from kvstore.client.base.watch import BaseWatch, Effect
from kvstore.client.changes import Change, elected
from kvstore.client.results import Leader
from kvstore.client.transport import probes
from kvstore.client.transport.exchange import (
    CLIENT_CLOSED,
    CLOSED,
    Event,
    Failure,
    Fault,
    Open,
    Receive,
    Send,
    Sleep,
)
from kvstore.client.transport.order import Hold
from kvstore.client.watching import Emit, optional_seconds
from kvstore.errors import Unavailable

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration


class Watch(BaseWatch[Stream], AsyncIterator[Change]):
    """An iterator of changes: `async for change in kv.watch(...)`. The watch begins in the background when
    `watch` is called, and this client's later writes of its keys wait for that. Before another program acts,
    await `begin()`. `async with kv.watch(...) as changes:` does so, and closes the watch after the block.

    It survives failures of nodes and connections without gaps or duplicates (`docs/reference/client.md`). No
    change is lost if a wait is cancelled."""

    _driver: Driver
    _is_over = False
    _probe: asyncio.Task[Event] | None = None
    """The running probe of the node. It keeps running if the caller's wait is cancelled. Otherwise it would
    never finish for a caller whose timeouts are shorter than a round trip."""
    _beginning: asyncio.Task[None] | None = None
    _failure: Exception | None = None
    """Why the watch could not begin. Its first reader gets this."""

    def _start(self) -> None:
        try:
            self._driver.check_loop()
        except RuntimeError:
            self._driver.at_next_call.append(self._start)
            return
        holds = self._driver.core.order.holds
        task = self._beginning = self._driver.until_closed(self._begin_aside(), "kvstore-watch")
        if self._options.from_pos is None:
            holds[task] = Hold("a watch of the key has not begun yet", self._what.sees, math.inf)
            task.add_done_callback(lambda done: holds.pop(done, None))

    def _hold_no_writes(self) -> None:
        self._driver.core.order.holds.pop(self._beginning, None)

    async def _begin_aside(self) -> None:
        try:
            await self._until_begun()
        except Exception as error:  # noqa: BLE001 - raised in the reader
            self._failure = error

    async def _until_begun(self) -> None:
        while not (self._is_begun or self._ready or self._is_over):
            await self._advance()

    async def _join_beginning(self) -> None:
        if self._driver.at_next_call:
            self._driver.check_loop()
        if (task := self._beginning) is not None:
            # A forked child lacks its parent's task.
            if task.get_loop() is self._driver.check_loop() and not task.done():
                await asyncio.wait([task])
            failure, self._failure, self._beginning = self._failure, None, None
            if failure is not None:
                raise failure

    async def __aenter__(self) -> Watch:
        try:
            await self.begin()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    async def begin(self) -> None:
        """Wait until the watch has started, after which no change is missed. Raises Unavailable."""
        await self._join_beginning()
        await self._until_begun()
        if self._is_over:
            raise Unavailable("the watch is closed")
        self._drop_progress()

    def close(self) -> None:
        """Stop the watch, which ends the iteration."""
        self._is_over, self._failure = True, None
        if self._beginning is not None and self._beginning.get_loop().is_running():
            self._beginning.cancel()
        self._close_stream()
        if self._plan is not None:
            self._plan.close()
        self._ready.clear()

    async def __anext__(self) -> Change:
        change = await self.next(self._idle_s)
        if change is None:
            raise StopAsyncIteration
        return change

    async def next(self, timeout: Duration | None = None) -> Change | None:
        """Return the next change, or None if the watch is closed or no change came within `timeout` seconds.

        Raises:
            Compacted: the history after the position is gone, and the watch has `resync=False`.
            Unavailable: no node could be reached in time."""
        try:
            async with asyncio.timeout(optional_seconds(timeout)):
                await self._join_beginning()
                while True:
                    self._drop_progress()
                    if self._ready:
                        break
                    if self._is_over:
                        return None
                    await self._advance()
        except TimeoutError:
            return None
        return self._pop_change()

    async def _advance(self) -> None:
        """Perform the I/O that the watch's state machine (`watching.py`) has asked for, and pass it the
        outcome. If this is cancelled, the next call repeats the I/O."""
        self._driver.check_loop()
        if self._driver.connections.is_closed:
            self.close()
            raise Unavailable(CLOSED.detail, reason=CLIENT_CLOSED)
        with self._reader:
            happened = None if self._effect is None else await self._perform(self._effect)
        if self._is_over:  # another task has closed the watch meanwhile
            self._close_stream()
            return
        try:
            self._step(happened)
        except BaseException:
            self._is_over = True
            self._close_stream()
            raise

    async def _perform(self, effect: Effect) -> Event:
        left_s = max(0.0, self._until - asyncio.get_running_loop().time())
        match effect:
            case Emit():
                return event()
            case Sleep():
                self._close_stream()
                await asyncio.sleep(left_s)
                return event()
            case Receive():
                if self._stream is None:
                    return event(Failure(Fault.LOST, "closed"))
                outcome = await self._stream.receive(left_s)
                if isinstance(outcome, Failure) and outcome.fault is not Fault.TIMED_OUT:
                    self._close_stream()
                return event(outcome)
            case Open():
                self._close_stream()
                reply, self._stream = await self._driver.connections.open(effect)
                return event(reply)
            case Send() if effect.request.target == probes.READY.target:
                self._probe = self._probe or self._driver.in_task(self._driver.perform(effect))
                happened = await asyncio.shield(self._probe)
                self._probe = None
                return event(happened.reply or happened.failure)
            case _:
                self._close_stream()
                return await self._driver.perform(effect)


class Observed(AsyncIterator[Leader | None]):
    """Yields the leader of an election, now and after every change; None while it has no leader."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch

    async def __aenter__(self) -> Observed:
        await self._watch.begin()
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._watch.close()

    async def __anext__(self) -> Leader | None:
        return elected(await self._watch.__anext__())

    def close(self) -> None:
        self._watch.close()
