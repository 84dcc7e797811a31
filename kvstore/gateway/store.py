"""The gateway's client of the store. It wraps coroutines in promises, because the gateway handles requests
with callbacks and cannot await."""

import asyncio
import logging
from collections.abc import Coroutine, Sequence
from typing import Any, Final

from kvstore.apps.caches.near import AsyncNearCache
from kvstore.apps.limits.async_limiter import AsyncLimiter
from kvstore.apps.limits.shared_limits import WithoutPolicies
from kvstore.base.failure_log import FailureLog
from kvstore.base.runtime.promises import Promise
from kvstore.base.tls.client import ClientTls
from kvstore.client.aio.client import AsyncClient
from kvstore.errors import Denied, KvError, RateLimited
from kvstore.gateway import tokens
from kvstore.gateway.backends.files import FileBudget

TOKENS_MAX: Final = 50_000
"""Size of the token cache, including entries for tokens that do not exist."""
TOKENS_OUTAGE: Final = "10m"
"""Cached tokens stay valid for this long while the store is unreachable."""
CLOSE_S: Final = 5.0
HEALTH_S: Final = 2.0
"""Interval and timeout of the store's health check."""

log = logging.getLogger(__name__)


class Store:
    def __init__(
        self,
        addresses: Sequence[str],
        token: str | None = None,
        tls: ClientTls | None = None,
        policies_file: str | None = None,
        without_policies: WithoutPolicies = "closed",
    ) -> None:
        self.kv = AsyncClient(*addresses, token=token, tls=tls)
        self.tokens = AsyncNearCache(self.kv, prefix=tokens.PREFIX, capacity=TOKENS_MAX, outage=TOKENS_OUTAGE)
        self.limiter = AsyncLimiter(self.kv, file=policies_file, without_policies=without_policies)
        self._tasks = set[asyncio.Task[Any]]()
        self._failures = FailureLog(log)
        self.problem = ""
        """Why the latest health check failed, or empty if it passed."""

    def draw_on(self, files: FileBudget) -> None:
        connections = self.kv._driver.connections
        files.count_store, connections.admit = connections.count, files.admit_to_store

    def run[T](self, request: Coroutine[Any, Any, T]) -> Promise[T]:
        """Run a store request in a task. The task continues, up to the request's own deadline, even if the
        promise is abandoned."""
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

        task = asyncio.get_running_loop().create_task(request, name="kvgateway-store")
        self._tasks.add(task)
        task.add_done_callback(settle)
        return promise

    def report(self, failure: str) -> None:
        self._failures.write(asyncio.get_running_loop().time(), failure)

    async def watch_health(self) -> None:
        """Log when an outage of the store begins and ends, until cancelled. Requests may not reveal an
        outage, because known tokens are verified from the cache."""
        self.limiter.start()  # so that even an idle gateway knows the policies when an outage begins
        while True:
            await asyncio.sleep(HEALTH_S)
            problem = await self._find_problem()
            if problem and not self.problem:
                log.error("the store cannot be used: %s", problem)
            elif self.problem and not problem:
                log.info("the store answers again")
            self.problem = problem

    async def _find_problem(self) -> str:
        try:
            await self.kv.get(tokens.PREFIX, timeout=HEALTH_S)
        except Denied:
            pass  # the store did answer; a gateway that checks no tokens does not need this grant
        except KvError as error:
            return str(error)
        return ""

    async def close(self) -> None:
        """Give running requests, such as saves of responses, `CLOSE_S` to finish, then disconnect."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLOSE_S)
        for task in self._tasks:
            task.cancel()
        self.tokens.close()
        await self.limiter.close()
        await self.kv.close()
