"""A storage backend for the `limits` package, and thus for flask-limiter and slowapi.

    import kvstore.apps.limits_storage

    Limiter(get_remote_address, app=app, storage_uri="kvstore://127.0.0.1:7401,127.0.0.1:7402")

The import registers the schemes `kvstore://` and `async+kvstore://`. The cluster evaluates the limits: a
moving window as a sliding log, a sliding window counter as a sliding counter. The options `timeout`, `token`
and `tls` are those of `Client`.
"""

from __future__ import annotations  # noqa: TID253 - `stepwise` edits annotations as strings

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import unquote

from limits.aio import storage as aio
from limits.storage import MovingWindowSupport, SlidingWindowCounterSupport, Storage

from kvstore.apps.limits import limit_requests
from kvstore.client import AsyncClient, Client
from kvstore.client.aio.awaited import awaited
from kvstore.client.aio.coalesce import Coalescer as AsyncCoalescer
from kvstore.client.base.driver import BaseDriver
from kvstore.client.batch import OnOutcome
from kvstore.client.blocking.coalesce import Coalescer
from kvstore.client.steps import ASYNC, BLOCKING, Runner, Steps, stepwise
from kvstore.client.transport import codec
from kvstore.client.transport.exchange import Event
from kvstore.client.transport.plan import ApiCall, Plan, execute
from kvstore.errors import InvalidArgument, KvError
from kvstore.rules.limits.limit import RATE_MAX
from kvstore.rules.limits.policy import STORAGE_NAME

if TYPE_CHECKING:
    from kvstore.client.transport.trust import Trust

NAME: Final = STORAGE_NAME
"""The name of the limit in every check of this storage. The key from `limits` is the check's subject."""
REVISION: Final = 1
"""The revision that is sent with every charge. A peek (a check that charges nothing) may send a higher
revision to evaluate the same counter against a different rate."""

PROBED: Final = "probe"
"""The key that a health check reads."""
NO_RESET: Final = "the cluster's counters can only be cleared by key, not all at once"

type Fields = Mapping[str, Any]


# Requests.


def _limit(key: str, rate: int | None, period_s: int, revision: int) -> dict[str, Any]:
    return {"name": NAME, "subject": key, "rate": rate, "period": f"{period_s}s", "revision": revision}


def _log(key: str, rate: int, period_s: int, revision: int = REVISION) -> Fields:
    return _limit(key, rate, period_s, revision) | {"algorithm": "sliding-log"}


def _counter(key: str, rate: int, period_s: int, revision: int = REVISION) -> Fields:
    return _limit(key, rate, period_s, revision) | {"algorithm": "sliding-counter"}


def _count(key: str, period_s: int, revision: int = REVISION) -> Fields:
    """Return a limit that counts in a fixed window and never rejects."""
    return _limit(key, None, period_s, revision)


def _check(limit: Fields, cost: int = 1) -> Fields:
    return {"limits": [limit], "cost": cost}


def _window(key: str) -> Fields:
    """Build a check that reads a fixed window. Its period is a dummy: the cluster ignores it, because
    revision 0 is older than the counter's."""
    return _check(_count(key, 1, revision=0))


def _full(key: str, count: int, period_s: int) -> Fields:
    """Build a check that sets a sliding log's limit to its current `count`. The log is then full, so
    `retry_after_ms` tells when its oldest entry expires."""
    return _check(_log(key, count, period_s, REVISION + 1))


def _filled(key: str, count: int, period_s: int) -> Fields:
    """Build a check that sets a sliding counter's limit to its current `count`. The counter is then full, so
    `retry_after_ms` tells when the count drops."""
    return _check(_counter(key, count, period_s, REVISION + 1))


def _weighted(key: str, period_s: int) -> Fields:
    """Read a sliding counter's total, including the weighted previous window, regardless of its limit."""
    return _check(_counter(key, RATE_MAX, period_s, REVISION + 1))


# Responses.


def _spent(answer: Fields) -> int:
    """Return the current count."""
    found = answer["limits"][-1]
    return int(found["count"] if found["limit"] is None else found["limit"] - found["remaining"])


def _counted(answer: Fields) -> int:
    """Return the count after a charge, or a number above every limit if a policy of the cluster rejected
    it."""
    return _spent(answer) if answer["allowed"] else RATE_MAX


def _reset_s(answer: Fields) -> float:
    return float(answer["limits"][-1]["reset_ms"] / 1000)


def _start_s(answer: Fields, count: int, period_s: int) -> float:
    """Return the wall time of the log's first entry, or the current time if the log is empty."""
    return _wall_s() + (answer["retry_after_ms"] / 1000 - period_s if count else 0)


def _windows(count: int, room_s: float, period_s: int) -> tuple[int, float, int, float]:
    """Return (previous count, previous TTL, current count, current TTL) for `limits`. The cluster does not
    report its windows, so these are made up such that `limits` derives `count`, and a reset in `room_s`.

    `limits` computes the reset as the current TTL modulo the period, or as the previous TTL modulo (period /
    previous count)."""
    if room_s < period_s:
        return 0, 0.0, count, period_s + room_s
    # The cluster rounds the previous window's share up, so the reset can be two periods away. In the formula
    # of `limits`, only a fractional count gives so long a time.
    return cast("int", 0.25), 4 * period_s * count + room_s, 0, 0.0


def _wall_s() -> float:
    """Return the wall time, which is what `limits` reports to its callers."""
    return time.time()  # noqa: TID251


def _endpoints(uri: str | None, tls: Trust | None) -> list[str]:
    """Return the endpoints in a URI like `kvstore://127.0.0.1:7401,127.0.0.1:7402`."""
    endpoints = unquote((uri or "").partition("://")[2].rstrip("/"))
    if not endpoints:
        raise InvalidArgument("storage_uri must name nodes, like kvstore://127.0.0.1:7401,127.0.0.1:7402")
    return [each if tls is None else f"https://{each.strip()}" for each in endpoints.split(",")]


def _send(
    driver: BaseDriver, checks: list[bytes], on_outcome: OnOutcome, limit_s: float, start: Event
) -> Plan[None]:
    yield from execute(driver.core, limit_requests.check(checks, on_outcome), limit_s, start)


class _BaseStorage:
    _runner: Runner
    _charge: Callable[..., Any]
    _call: Callable[..., Any]

    @property
    def base_exceptions(self) -> type[Exception]:
        return KvError

    def _peek(self, check: Fields) -> Any:
        return self._call(limit_requests.peek(check))


class _Commands(_BaseStorage):
    """The methods that `limits` calls."""

    @stepwise
    def incr(self, key: str, expiry: int, amount: int = 1) -> Steps[int]:
        if amount == 0:
            return int((yield self.get(key)))
        return _counted((yield self._charge(_count(key, expiry), amount)))

    @stepwise
    def get(self, key: str) -> Steps[int]:
        return _spent((yield self._peek(_window(key))))

    @stepwise
    def get_expiry(self, key: str) -> Steps[float]:
        return _wall_s() + _reset_s((yield self._peek(_window(key))))

    @stepwise
    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> Steps[bool]:
        if amount == 0:
            return True
        return amount <= limit and bool((yield self._charge(_log(key, limit, expiry), amount))["allowed"])

    @stepwise
    def get_moving_window(self, key: str, limit: int, expiry: int) -> Steps[tuple[float, int]]:
        found = yield self._peek(_check(_log(key, max(1, limit), expiry)))
        count = _spent(found)
        if found["allowed"] and count:
            found = yield self._peek(_full(key, count, expiry))
        return _start_s(found, count, expiry), count

    @stepwise
    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> Steps[bool]:
        if amount == 0:
            return True
        return amount <= limit and bool((yield self._charge(_counter(key, limit, expiry), amount))["allowed"])

    @stepwise
    def get_sliding_window(self, key: str, expiry: int) -> Steps[tuple[int, float, int, float]]:
        count = _spent((yield self._peek(_weighted(key, expiry))))
        room_ms = (yield self._peek(_filled(key, count, expiry)))["retry_after_ms"] if count else 0
        return _windows(count, room_ms / 1000, expiry)

    @stepwise
    def clear(self, key: str) -> Steps[None]:
        yield self._call(limit_requests.reset(NAME, key))

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        return self.clear(key)

    @stepwise
    def check(self) -> Steps[bool]:
        try:
            yield self._peek(_window(PROBED))
        except KvError:
            return False
        return True

    def reset(self) -> int | None:
        raise NotImplementedError(NO_RESET)


class KvStorage(_Commands, Storage, MovingWindowSupport, SlidingWindowCounterSupport):
    STORAGE_SCHEME = ["kvstore"]
    _runner = BLOCKING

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

    def _call(self, call: ApiCall[Any]) -> Any:
        return self._driver.call(call, None)


class _OfLoop:
    """The client of one event loop."""

    def __init__(self, kv: AsyncClient) -> None:
        self.driver = kv._driver
        self.lifetime = _open_with_loop(kv)
        self._coalescer, self._send = AsyncCoalescer(self.driver), partial(_send, self.driver)

    def charge(self, check: Fields) -> Awaitable[Fields]:
        return self._coalescer.combine(self._send, codec.pack(check), self.driver.timeout_s)


async def _open_with_loop(kv: AsyncClient) -> AsyncGenerator[None]:
    """Keep the client open until its event loop shuts down. This works because a loop finalizes all started
    async generators at shutdown."""
    async with kv:
        yield


class AsyncKvStorage(_BaseStorage, aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport):
    STORAGE_SCHEME = ["async+kvstore"]
    _runner = ASYNC

    incr = awaited(_Commands.incr)
    get = awaited(_Commands.get)
    get_expiry = awaited(_Commands.get_expiry)
    acquire_entry = awaited(_Commands.acquire_entry)
    get_moving_window = awaited(_Commands.get_moving_window)
    acquire_sliding_window_entry = awaited(_Commands.acquire_sliding_window_entry)
    get_sliding_window = awaited(_Commands.get_sliding_window)
    clear = awaited(_Commands.clear)
    clear_sliding_window = awaited(_Commands.clear_sliding_window)
    check = awaited(_Commands.check)
    reset = awaited(_Commands.reset)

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
        self._new_client()  # rejects an invalid URI immediately
        self._clients: dict[asyncio.AbstractEventLoop, _OfLoop] = {}

    async def _client(self) -> _OfLoop:
        """Return the client of the running loop. A storage is created before any loop runs, may be used from
        several loops, and is never closed."""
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

    async def _call(self, call: ApiCall[Any]) -> Any:
        return await (await self._client()).driver.call(call, None)
