"""Keys whose values are objects of one type, stored as JSON: `kv.typed(Settings)`."""

# ruff: noqa: ASYNC109 - the timeout of a call covers its retries and is sent to the server.

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvstore.base.forks import now_s
from kvstore.client import guard
from kvstore.client.live import AsyncLive, Live
from kvstore.client.steps import Steps, run, run_async
from kvstore.client.transport import codec
from kvstore.client.typed_json import InvalidValue, JsonCodec, codec_of
from kvstore.errors import Conflict, KeyNotFound

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.item import Item
    from kvstore.client.results import PutResult


JSON: Final = "application/json"


class _BaseRows[T]:
    def __init__(self, scan: Any, value_of: Callable[[Item], T]) -> None:
        self._scan, self._value_of = scan, value_of

    def __bool__(self) -> bool:
        return bool(self._scan)  # raises TypeError

    def _row_of(self, item: Item) -> tuple[bytes, T]:
        return item.key, self._value_of(item)


class _Rows[T](_BaseRows[T], Iterator[tuple[bytes, T]]):
    def __next__(self) -> tuple[bytes, T]:
        return self._row_of(next(self._scan))


class _AsyncRows[T](_BaseRows[T], AsyncIterator[tuple[bytes, T]]):
    async def __anext__(self) -> tuple[bytes, T]:
        return self._row_of(await anext(self._scan))


class OfType[T]:
    """Converts between objects of one type and stored values."""

    def __init__(self, kind: type[T]) -> None:
        self._codec: JsonCodec[T] = codec_of(kind)

    def encode(self, value: T) -> bytes:
        """Return the JSON of a value, for a batch or a queue. Raises InvalidValue."""
        return self._codec.encode(value)

    def decode(self, stored: bytes) -> T:
        """Return the object in the `value` of an item or a change. Raises InvalidValue."""
        return self._codec.decode(stored)

    def _value_of(self, item: Item) -> T:
        try:
            return self.decode(item.value)
        except InvalidValue as error:
            raise InvalidValue(f"the key {item.key!r} is {error}") from None

    def _changed(
        self, key: str | bytes, item: Item | None, change: Callable[[T], T], default: T | None
    ) -> tuple[T, dict[str, Any]]:
        """Return what `change` makes of the item's value, and the arguments of the put that stores it."""
        options: dict[str, Any] = {"content_type": JSON}
        if item is not None:
            old = self._value_of(item)
            options["lease"] = item.lease
            if item.ttl_s is not None:
                options["ttl"] = max(item.ttl_s, 0.001)
        elif default is not None:
            old = self.decode(self.encode(default))  # a copy, because `change` may modify its argument
        else:
            raise KeyNotFound(f"there is no key {codec.key_bytes(key)!r} to update: give a default")
        rewrite = self.encode if item is None else self._codec.rewriter(item.value, old)
        new = change(old)
        if new is None:
            raise InvalidValue(f"the function must return the new {self._codec.name}, and returned None")
        return new, {"value": rewrite(new), **options}


class BaseTyped[T, Rows](OfType[T]):
    _rows_type: Callable[..., Rows]

    def __init__(self, kv: Any, kind: type[T]) -> None:
        super().__init__(kind)
        self._kv = kv

    def scan(
        self,
        *,
        prefix: str | bytes | None = None,
        start: str | bytes | None = None,
        end: str | bytes | None = None,
        after: str | bytes | None = None,
        limit: int | None = None,
        reverse: bool = False,
        timeout: Duration | None = None,
    ) -> Rows:
        """Return an iterator of pairs of key and value, with the options of `Client.scan`. It raises
        InvalidValue at a value that does not fit, and can go on behind it."""
        scan = self._kv.scan(
            prefix=prefix, start=start, end=end, after=after, limit=limit, reverse=reverse, timeout=timeout
        )
        return self._rows_type(scan, self._value_of)

    def _get(self, key: str | bytes, timeout: Duration | None) -> Steps[T | None]:
        item = yield self._kv.get(key, timeout=timeout)
        return None if item is None else self._value_of(item)

    def _put(self, key: str | bytes, value: T, **options: Any) -> Steps[PutResult]:
        result: PutResult = yield self._kv.put(key, self.encode(value), content_type=JSON, **options)
        return result

    def _update(
        self, key: str | bytes, change: Callable[[T], T], default: T | None, timeout: Duration | None
    ) -> Steps[T]:
        check_plain(change, "change")
        driver = self._kv._root._driver
        guard.check(driver, "typed.update")
        limit_s = driver.limit(timeout)
        deadline = now_s() + limit_s
        while True:
            item = yield self._kv.get(key, timeout=limit_s)
            new, put = self._changed(key, item, partial(guard.in_update, driver, change), default)
            try:
                yield self._kv.put(key, **put, if_revision=item.revision if item else 0, timeout=limit_s)
            except Conflict:
                if now_s() >= deadline:
                    raise
            else:
                return new

    def _live_arguments(
        self, key: str | bytes, default: T | None, on_change: Callable[[T], object] | None
    ) -> tuple[Any, ...]:
        if on_change is not None:
            check_plain(on_change, "on_change")
        if default is not None:
            self.encode(default)
        return self._kv, codec.key_bytes(key), self._codec, default, on_change


class Typed[T](BaseTyped[T, Iterator[tuple[bytes, T]]]):
    """Reads and writes keys as objects of one type. `Client.typed` returns it."""

    _rows_type = _Rows

    def get(self, key: str | bytes, *, timeout: Duration | None = None) -> T | None:
        """Read a key. Returns None if it does not exist, and raises InvalidValue if it does not fit."""
        return run(self._get(key, timeout))

    def put(
        self,
        key: str | bytes,
        value: T,
        *,
        ttl: Duration | None = None,
        lease: str | None = None,
        if_revision: int | None = None,
        if_absent: bool = False,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Write a value, with the options of `Client.put`. Raises InvalidValue if it does not fit."""
        conditions = {"if_revision": if_revision, "if_absent": if_absent}
        return run(self._put(key, value, ttl=ttl, lease=lease, timeout=timeout, **conditions))

    def update(
        self,
        key: str | bytes,
        change: Callable[[T], T],
        *,
        default: T | None = None,
        timeout: Duration | None = None,
    ) -> T:
        """Replace the value with `change(value)`, and return that. The key keeps its lease, the time that
        it had left to live, and the stored fields that the class does not have.
        If another client writes the key meanwhile, `change` is called again. So this client's writes raise
        RuntimeError inside it.

        Args:
            default: the value to change if the key does not exist. Without it, that raises KeyNotFound.
            timeout: applies to each read and write. After it, no further attempt begins.

        Raises:
            Conflict: other clients changed the key during every attempt.
            InvalidValue: a value does not fit, or it is unclear which object has to keep such fields.
        """
        return run(self._update(key, change, default, timeout))

    def live(
        self, key: str | bytes, *, default: T | None = None, on_change: Callable[[T], object] | None = None
    ) -> Live[T]:
        """Read a key, and keep its value up to date in the background.

        Args:
            default: the value while the key does not exist. Without it, a missing key raises KeyNotFound now,
                and a later delete leaves the last value in place.
            on_change: is called with each new value, in the background. What it raises is logged.

        Raises:
            InvalidValue: the present value does not fit, and there is no `default` to begin with.
        """
        return Live(*self._live_arguments(key, default, on_change))


class AsyncTyped[T](BaseTyped[T, AsyncIterator[tuple[bytes, T]]]):
    """`Typed` for an `AsyncClient`."""

    _rows_type = _AsyncRows

    async def get(self, key: str | bytes, *, timeout: Duration | None = None) -> T | None:
        """Read a key, as `Typed.get` does."""
        return await run_async(self._get(key, timeout))

    async def put(
        self,
        key: str | bytes,
        value: T,
        *,
        ttl: Duration | None = None,
        lease: str | None = None,
        if_revision: int | None = None,
        if_absent: bool = False,
        timeout: Duration | None = None,
    ) -> PutResult:
        """Write a value, as `Typed.put` does."""
        conditions = {"if_revision": if_revision, "if_absent": if_absent}
        return await run_async(self._put(key, value, ttl=ttl, lease=lease, timeout=timeout, **conditions))

    async def update(
        self,
        key: str | bytes,
        change: Callable[[T], T],
        *,
        default: T | None = None,
        timeout: Duration | None = None,
    ) -> T:
        """Change a value, as `Typed.update` does. `change` is a plain function."""
        return await run_async(self._update(key, change, default, timeout))

    def live(
        self, key: str | bytes, *, default: T | None = None, on_change: Callable[[T], object] | None = None
    ) -> AsyncLive[T]:
        """Follow a key, as `Typed.live` does. Use the result with `await` or `async with`."""
        return AsyncLive(*self._live_arguments(key, default, on_change))


def check_plain(function: object, name: str) -> None:
    if not callable(function) or inspect.iscoroutinefunction(function):
        raise TypeError(f"{name} must be a plain function, without async; got {function!r:.80}")
