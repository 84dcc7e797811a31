"""Lets the checks of an `AsyncLimiter` share requests, at little cost for each."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from kvstore.client.aio.coalesce import Coalescer
from kvstore.client.batch import BATCH_BYTES_MAX
from kvstore.client.coalesce import NO_SHARD, CoalescingQueue, Combiner


class CheckCoalescer(Coalescer):
    """Only the first check of a request looks for a fork, the event loop and its queue. The others just join
    it. So all calls must have the same `combiner` and `limit_s`, and the owner must check the event loop and
    call `forget_queue` after a fork."""

    _queue: CoalescingQueue[Any] | None = None

    def forget_queue(self) -> None:
        self._queue = None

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
