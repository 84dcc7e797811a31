"""What the gateway asks of the store, for steps that wait by promises and not in tasks."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Coroutine, Sequence
from typing import Any, Final, TypeVar

from kvstore.apps.async_limiter import AsyncLimiter
from kvstore.apps.near_caches import AsyncNearCache
from kvstore.client.aio.client import AsyncClient
from kvstore.errors import Denied, KvError, RateLimited
from kvstore.gateway import tokens
from kvstore.gateway.failure_log import FailureLog
from kvstore.runtime.promises import Promise

TOKENS_MAX: Final = 50_000
"""Kept in memory, with those that do not exist."""
TOKENS_OUTAGE: Final = "10m"
"""For so long known tokens are good while the store cannot be asked."""
CLOSE_S: Final = 5.0
HEALTH_S: Final = 2.0
"""The pause between two checks of the store, and the time that it has to answer one."""

log = logging.getLogger(__name__)

T = TypeVar("T")


class Store:
    def __init__(
        self, addresses: Sequence[str], token: str | None = None, tls: ssl.SSLContext | None = None
    ) -> None:
        self.kv = AsyncClient(*addresses, token=token, tls=tls)
        self.tokens = AsyncNearCache(self.kv, prefix=tokens.PREFIX, capacity=TOKENS_MAX, outage=TOKENS_OUTAGE)
        self.limiter = AsyncLimiter(self.kv)
        self._tasks = set[asyncio.Task[Any]]()
        self._failures = FailureLog(log)

    def run(self, asking: Coroutine[Any, Any, T]) -> Promise[T]:
        """Have something asked. It goes on if nobody waits for the promise any more, and ends with the
        deadline of its call."""
        promise: Promise[T] = Promise()

        def settle(task: asyncio.Task[T]) -> None:
            self._tasks.discard(task)
            if task.cancelled():
                promise.fail(ConnectionAbortedError("the gateway is stopping"))
            elif (error := task.exception()) is not None:
                if not isinstance(error, RateLimited):
                    self.report(f"a request to the store failed: {error}")
                promise.fail(error)
            else:
                promise.resolve(task.result())

        task = asyncio.get_running_loop().create_task(asking, name="kvgateway-store")
        self._tasks.add(task)
        task.add_done_callback(settle)
        return promise

    def report(self, failure: str) -> None:
        self._failures.write(asyncio.get_running_loop().time(), failure)

    async def watch_health(self) -> None:
        """Log when an outage begins and ends, until cancelled. Requests alone would not show it, because
        known tokens are judged from memory."""
        earlier = ""
        while True:
            await asyncio.sleep(HEALTH_S)
            problem = await self._find_problem()
            if problem and not earlier:
                log.error("the store cannot be asked: %s", problem)
            elif earlier and not problem:
                log.info("the store answers again")
            earlier = problem

    async def _find_problem(self) -> str:
        try:
            await self.kv.get(tokens.PREFIX, timeout=HEALTH_S)
        except Denied:
            pass  # it has answered, and a gateway that checks no tokens can do without this grant
        except KvError as error:
            return str(error)
        return ""

    async def close(self) -> None:
        """What is under way gets a moment: answers that are to be kept."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_S)
        for task in self._tasks:
            task.cancel()
        self.tokens.close()
        await self.limiter.close()
        await self.kv.close()
