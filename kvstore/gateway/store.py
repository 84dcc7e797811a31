"""What the gateway asks of the store, for steps that wait by promises and not in tasks."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Coroutine, Sequence
from typing import Any, Final, TypeVar

from kvstore.apps.async_limiter import AsyncLimiter
from kvstore.apps.near_caches import AsyncNearCache
from kvstore.client.aio.client import AsyncClient
from kvstore.gateway import tokens
from kvstore.node.runtime.promises import Promise

TOKENS_MAX: Final = 50_000
"""Kept in memory, with those that do not exist."""
TOKENS_OUTAGE: Final = "10m"
"""For so long known tokens are good while the store cannot be asked."""
CLOSE_S: Final = 5.0

T = TypeVar("T")


class Store:
    def __init__(
        self, addresses: Sequence[str], token: str | None = None, tls: ssl.SSLContext | None = None
    ) -> None:
        self.kv = AsyncClient(*addresses, token=token, tls=tls)
        self.tokens = AsyncNearCache(self.kv, prefix=tokens.PREFIX, capacity=TOKENS_MAX, outage=TOKENS_OUTAGE)
        self.limiter = AsyncLimiter(self.kv)
        self._tasks = set[asyncio.Task[Any]]()

    def run(self, asking: Coroutine[Any, Any, T]) -> Promise[T]:
        """Have something asked. It goes on if nobody waits for the promise any more, and ends with the
        deadline of its call."""
        promise: Promise[T] = Promise()

        def settle(task: asyncio.Task[T]) -> None:
            self._tasks.discard(task)
            if task.cancelled():
                promise.fail(ConnectionAbortedError("the gateway is stopping"))
            elif (error := task.exception()) is not None:
                promise.fail(error)
            else:
                promise.resolve(task.result())

        task = asyncio.get_running_loop().create_task(asking, name="kvgateway-store")
        self._tasks.add(task)
        task.add_done_callback(settle)
        return promise

    async def close(self) -> None:
        """What is under way gets a moment: answers that are to be kept."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_S)
        for task in self._tasks:
            task.cancel()
        self.tokens.close()
        await self.limiter.close()
        await self.kv.close()
