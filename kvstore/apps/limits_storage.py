"""Storage for the `limits` package, and so for flask-limiter and slowapi. To import it registers two schemes:

    import kvstore.apps.limits_storage

    Limiter(get_remote_address, app=app, storage_uri="kvstore://127.0.0.1:7401,127.0.0.1:7402")

`kvstore://` blocks, `async+kvstore://` is for asyncio. The cluster judges: a moving window is a sliding log,
a sliding window counter a sliding counter. The options `timeout`, `token` and `tls` are those of `Client`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import unquote

from limits.aio import storage as aio
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

from kvstore.apps import limit_requests
from kvstore.client import AsyncClient, Client, codec
from kvstore.client.aio.coalesce import Coalescer as AsyncCoalescer
from kvstore.client.base.driver import BaseDriver
from kvstore.client.batch import OnOutcome
from kvstore.client.blocking.coalesce import Coalescer
from kvstore.client.exchange import Event
from kvstore.client.plan import Plan, execute
from kvstore.errors import InvalidArgument, KvError
from kvstore.limiter.limit import RATE_MAX
from kvstore.limiter.policy import STORAGE_NAME

if TYPE_CHECKING:
    from kvstore.client.trust import Trust

NAME: Final = STORAGE_NAME
"""Of the limits that these checks bring; keys of `limits` are their subjects."""
REVISION: Final = 1
"""Of all limits that charge. A counter is read by a later one, whose numbers hold for that reading alone."""

PROBED: Final = "probe"
"""A key that is read to see whether the cluster answers."""
NO_RESET: Final = "the cluster's counters are cleared by key: all at once there is no way"

Fields = Mapping[str, Any]


# What is asked.


def _log(key: str, rate: int, period_s: int, revision: int = REVISION) -> Fields:
    return _limit(key, rate, period_s, "sliding-log", revision)


def _counter(key: str, rate: int, period_s: int, revision: int = REVISION) -> Fields:
    return _limit(key, rate, period_s, "sliding-counter", revision)


def _count(key: str, period_s: int, revision: int = REVISION) -> Fields:
    """Counts in a fixed window, and refuses nothing."""
    return {"name": NAME, "subject": key, "rate": None, "period": f"{period_s}s", "revision": revision}


def _limit(key: str, rate: int, period_s: int, algorithm: str, revision: int) -> Fields:
    return {
        "name": NAME,
        "subject": key,
        "rate": rate,
        "period": f"{period_s}s",
        "algorithm": algorithm,
        "revision": revision,
    }


def _check(limit: Fields, cost: int = 1) -> Fields:
    return {"limits": [limit], "cost": cost}


def _window(key: str) -> Fields:
    """A fixed window as it is: a limit that is older than its counter is not heard."""
    return _check(_count(key, 1, revision=0))


def _full(key: str, count: int, period_s: int) -> Fields:
    """A log that has `count` entries, by a limit of as many: it tells when the first of them ends."""
    return _check(_log(key, count, period_s, REVISION + 1))


def _filled(key: str, count: int, period_s: int) -> Fields:
    """A sliding counter at `count`, by a limit of as many: it tells when it has room for one more."""
    return _check(_counter(key, count, period_s, REVISION + 1))


def _weighted(key: str, period_s: int) -> Fields:
    """All that a sliding counter counts, whatever its limit: what is left of the window before, too."""
    return _check(_counter(key, RATE_MAX, period_s, REVISION + 1))


# What the answers say.


def _spent(answer: Fields) -> int:
    """What counts at the moment. Older nodes put policies that count everybody before our own limit."""
    found = answer["limits"][-1]
    return int(found["count"] if found["limit"] is None else found["limit"] - found["remaining"])


def _counted(answer: Fields) -> int:
    """The count after a charge; above every limit if a policy of the cluster was against it."""
    return _spent(answer) if answer["allowed"] else RATE_MAX


def _reset_s(answer: Fields) -> float:
    return float(answer["limits"][-1]["reset_ms"] / 1000)


def _start_s(answer: Fields, count: int, period_s: int) -> float:
    """When the first of the entries was made; now if there is none."""
    return _wall_s() + (answer["retry_after_ms"] / 1000 - period_s if count else 0)


def _windows(count: int, room_s: float, period_s: int) -> tuple[int, float, int, float]:
    """Two windows, each as count and time to live, from which `limits` computes this count and `room_s` as
    the time until the reset. It takes the current window's time modulo the period, or the previous one's
    modulo the period divided by its count."""
    if room_s < period_s:
        return 0, 0.0, count, period_s + room_s
    # The cluster rounds the previous window's share up, so room can be two periods away. Only a fraction of a
    # hit lasts so long in that formula.
    return cast("int", 0.25), 4 * period_s * count + room_s, 0, 0.0


def _wall_s() -> float:
    """`limits` tells its callers wall time."""
    return time.time()  # noqa: TID251


def _endpoints(uri: str | None, tls: Trust | None) -> list[str]:
    """`kvstore://127.0.0.1:7401,127.0.0.1:7402`"""
    endpoints = unquote((uri or "").partition("://")[2].rstrip("/"))
    if not endpoints:
        raise InvalidArgument("storage_uri must name nodes, like kvstore://127.0.0.1:7401,127.0.0.1:7402")
    return [each if tls is None else f"https://{each.strip()}" for each in endpoints.split(",")]


def _send(
    driver: BaseDriver, checks: list[bytes], on_outcome: OnOutcome, limit_s: float, start: Event
) -> Plan[None]:
    yield from execute(driver.core, limit_requests.check(checks, on_outcome), limit_s, start)


class KvStorage(Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    STORAGE_SCHEME = ["kvstore"]

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        timeout: float | str = 5.0,
        token: str | None = None,
        tls: Trust | None = None,
        **_: Any,
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._kv = Client(*_endpoints(uri, tls), timeout=timeout, token=token, tls=tls)
        self._driver = self._kv._driver
        self._coalescer, self._send = Coalescer(self._driver), partial(_send, self._driver)

    def _charge(self, limit: Fields, cost: int) -> Fields:
        check = codec.pack(_check(limit, cost))
        return cast("Fields", self._coalescer.combine(self._send, check, self._driver.timeout_s))

    def _peek(self, check: Fields) -> Fields:
        return self._driver.call(limit_requests.peek(check), None)

    @property
    def base_exceptions(self) -> type[Exception]:
        return KvError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        if amount == 0:
            return self.get(key)
        return _counted(self._charge(_count(key, expiry), amount))

    def get(self, key: str) -> int:
        return _spent(self._peek(_window(key)))

    def get_expiry(self, key: str) -> float:
        return _wall_s() + _reset_s(self._peek(_window(key)))

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount == 0:
            return True
        return amount <= limit and bool(self._charge(_log(key, limit, expiry), amount)["allowed"])

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        found = self._peek(_check(_log(key, max(1, limit), expiry)))
        count = _spent(found)
        if found["allowed"] and count:
            found = self._peek(_full(key, count, expiry))
        return _start_s(found, count, expiry), count

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount == 0:
            return True
        return amount <= limit and bool(self._charge(_counter(key, limit, expiry), amount)["allowed"])

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        count = _spent(self._peek(_weighted(key, expiry)))
        room_ms = self._peek(_filled(key, count, expiry))["retry_after_ms"] if count else 0
        return _windows(count, room_ms / 1000, expiry)

    def clear(self, key: str) -> None:
        self._driver.call(limit_requests.reset(NAME, key), None)

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        self.clear(key)

    def check(self) -> bool:
        try:
            self._peek(_window(PROBED))
        except KvError:
            return False
        return True

    def reset(self) -> int | None:
        raise NotImplementedError(NO_RESET)


class _OfLoop:
    """The client of one event loop."""

    def __init__(self, kv: AsyncClient) -> None:
        self.driver = kv._driver
        self.lifetime = _open_with_loop(kv)
        self._coalescer, self._send = AsyncCoalescer(self.driver), partial(_send, self.driver)

    def charge(self, check: Fields) -> Awaitable[Fields]:
        return self._coalescer.combine(self._send, codec.pack(check), self.driver.timeout_s)


async def _open_with_loop(kv: AsyncClient) -> AsyncGenerator[None, None]:
    """An event loop ends the generators that have begun on it when it is shut down."""
    async with kv:
        yield


class AsyncKvStorage(aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport):
    STORAGE_SCHEME = ["async+kvstore"]

    def __init__(
        self,
        uri: str | None = None,
        wrap_exceptions: bool = False,
        timeout: float | str = 5.0,
        token: str | None = None,
        tls: Trust | None = None,
        **_: Any,
    ) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)
        self._new_client = partial(AsyncClient, *_endpoints(uri, tls), timeout=timeout, token=token, tls=tls)
        self._new_client()  # a URL that is wrong is told at once
        self._clients: dict[asyncio.AbstractEventLoop, _OfLoop] = {}

    async def _client(self) -> _OfLoop:
        """A client belongs to one event loop. Storages are made before there is any, outlive those of tests
        and may serve the loops of several threads; nobody closes them."""
        loop = asyncio.get_running_loop()
        client = self._clients.get(loop)
        if client is None:
            for ended in [each for each in list(self._clients) if each.is_closed()]:
                self._clients.pop(ended, None)
            client = self._clients[loop] = _OfLoop(self._new_client())
            await anext(client.lifetime)
        return client

    async def _charge(self, limit: Fields, cost: int) -> Fields:
        return await (await self._client()).charge(_check(limit, cost))

    async def _peek(self, check: Fields) -> Fields:
        return await (await self._client()).driver.call(limit_requests.peek(check), None)

    @property
    def base_exceptions(self) -> type[Exception]:
        return KvError

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        if amount == 0:
            return await self.get(key)
        return _counted(await self._charge(_count(key, expiry), amount))

    async def get(self, key: str) -> int:
        return _spent(await self._peek(_window(key)))

    async def get_expiry(self, key: str) -> float:
        return _wall_s() + _reset_s(await self._peek(_window(key)))

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount == 0:
            return True
        return amount <= limit and bool((await self._charge(_log(key, limit, expiry), amount))["allowed"])

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        found = await self._peek(_check(_log(key, max(1, limit), expiry)))
        count = _spent(found)
        if found["allowed"] and count:
            found = await self._peek(_full(key, count, expiry))
        return _start_s(found, count, expiry), count

    async def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        if amount == 0:
            return True
        return amount <= limit and bool((await self._charge(_counter(key, limit, expiry), amount))["allowed"])

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        count = _spent(await self._peek(_weighted(key, expiry)))
        room_ms = (await self._peek(_filled(key, count, expiry)))["retry_after_ms"] if count else 0
        return _windows(count, room_ms / 1000, expiry)

    async def clear(self, key: str) -> None:
        await (await self._client()).driver.call(limit_requests.reset(NAME, key), None)

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        await self.clear(key)

    async def check(self) -> bool:
        try:
            await self._peek(_window(PROBED))
        except KvError:
            return False
        return True

    async def reset(self) -> int | None:
        raise NotImplementedError(NO_RESET)
