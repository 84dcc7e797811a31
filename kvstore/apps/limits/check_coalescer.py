"""Lets the checks of an `AsyncLimiter` share requests, at little cost for each."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from kvstore.client.aio.coalesce import Coalescer
from kvstore.client.batch import BATCH_BYTES_MAX
from kvstore.client.coalesce import NO_SHARD, Combiner, Funnel


class CheckCoalescer(Coalescer):
    """Only the first check of a request looks for a fork, the event loop and its funnel. The others just join
    it. So all calls must have the same `combiner` and `limit_s`, and the owner must check the event loop and
    call `forget_funnel` after a fork."""

    _funnel: Funnel[Any] | None = None

    def forget_funnel(self) -> None:
        self._funnel = None

    def combine(self, combiner: Combiner, call: bytes, limit_s: float) -> asyncio.Future[Any]:
        funnel = self._funnel
        if funnel is None or funnel.group is None or len(call) > BATCH_BYTES_MAX // 2:
            waiter = cast("asyncio.Future[Any]", super().combine(combiner, call, limit_s))
            self._funnel, _ = self._funnels.route_keyless(combiner, call, limit_s)
            self._new_future = waiter.get_loop().create_future
            return waiter
        waiter = self._new_future()
        funnel.group.add(call, NO_SHARD, limit_s, waiter)
        if funnel.group.is_full:
            self._leave(funnel.key, funnel.group)
        return waiter
