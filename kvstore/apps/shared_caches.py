"""Caches that several programs share, kept in the memory of the nodes or as ordinary keys of the store."""

from __future__ import annotations

import functools
import inspect
import json
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

from kvstore.apps.following import check_client
from kvstore.apps.functions import FunctionCall, FunctionNames, key_of
from kvstore.apps.store_loads import loads_of
from kvstore.client import Item, arguments, cached, op
from kvstore.client.op import Operation
from kvstore.client.plan import is_session_unknown
from kvstore.documents import check_name
from kvstore.errors import KvError, OutcomeUnknown
from kvstore.reserved import CACHED

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Client
    from kvstore.client.arguments import Duration

D = TypeVar("D")
F = TypeVar("F", bound=Callable[..., Any])

REPLICATED_TTL: Final = "10m"


class _Entries:
    """Builds the operations of one cache: on the nodes' memory, or on ordinary keys if it is replicated."""

    def __init__(self, name: str, replicated: bool, ttl: Duration | None) -> None:
        check_name(name)
        self._name, self._is_replicated = name, replicated
        self._prefix = CACHED + f"{name}/".encode()
        default_ttl = REPLICATED_TTL if replicated else None
        self._ttl = default_ttl if ttl is None else arguments.seconds(ttl, "ttl")

    def get(self, key: str | bytes) -> Operation[Any]:
        return op.get(self._key(key)) if self._is_replicated else cached.get(self._name, key)

    def put(
        self, key: str | bytes, value: str | bytes, ttl: Duration | None, *, if_absent: bool = False
    ) -> Operation[Any]:
        ttl = self._ttl if ttl is None else ttl
        if self._is_replicated:
            return op.put(self._key(key), value, ttl=ttl, if_absent=if_absent)
        return cached.put(self._name, key, value, ttl, if_absent=if_absent)

    def delete(self, key: str | bytes) -> Operation[Any]:
        return op.delete(self._key(key)) if self._is_replicated else cached.delete(self._name, key)

    def value(self, found: Item | bytes | None) -> bytes | None:
        return found.value if isinstance(found, Item) else found

    def was_there(self, result: Any) -> bool:
        return bool(result.deleted if self._is_replicated else result)

    def _key(self, key: str | bytes) -> bytes:
        return self._prefix + arguments.octets(key, "key")


class _Shared:
    """The state of `SharedCache` and `AsyncSharedCache`."""

    def __init__(self, kv: Client | AsyncClient, name: str, replicated: bool, ttl: Duration | None) -> None:
        self._entries = _Entries(name, replicated, ttl)
        self._cache = (name, replicated)
        # Stored with the client, because a program may create several objects for the same cache.
        self._loads = loads_of(kv)
        self._names: FunctionNames = kv._driver.attached.setdefault(
            (FunctionNames, self._cache), FunctionNames()
        )

    def _load_key(self, key: str | bytes) -> Hashable:
        return self._cache, arguments.octets(key, "key")


class SharedCache(_Shared):
    """A thread-safe cache that is shared by all programs that use the same name.

        pages = SharedCache(kv, "pages")
        pages.get_or_load("/home", render)

    Entries are kept in the memory of the nodes: `get` returns the last `put`, or nothing if the node that had
    the entry is gone. Create the cache and set its size with `kvctl cache create pages`. With
    `replicated=True`, entries are instead the keys `_cached/NAME/KEY`, which survive the loss of a node.

    `ttl` is the lifetime of an entry. The default is the cache's setting, or 10 minutes if it is replicated.
    """

    def __init__(
        self, kv: Client, name: str, *, replicated: bool = False, ttl: Duration | None = None
    ) -> None:
        check_client(kv, is_blocking=True)
        super().__init__(kv, name, replicated, ttl)
        self._kv = kv

    @overload
    def get(self, key: str | bytes) -> bytes | None: ...
    @overload
    def get(self, key: str | bytes, default: D) -> bytes | D: ...

    def get(self, key: str | bytes, default: object = None) -> object:
        found = self._entries.value(self._kv._call(self._entries.get(key), None))
        return default if found is None else found

    def put(self, key: str | bytes, value: str | bytes, *, ttl: Duration | None = None) -> None:
        """Store a value. `ttl` overrides the cache's TTL."""
        try:
            with self._loads.writing(self._load_key(key)):
                self._kv._call(self._entries.put(key, value, ttl), None)
        except OutcomeUnknown as error:
            if not is_session_unknown(error):
                raise
            # The leader changed, so the put may be lost. Remove the entry, which may now be an older value.
            self.delete(key)

    def delete(self, key: str | bytes) -> bool:
        """Remove an entry, and return whether it existed."""
        with self._loads.writing(self._load_key(key)):
            return self._entries.was_there(self._kv._call(self._entries.delete(key), None))

    def get_or_load(self, key: str | bytes, load: Callable[[str | bytes], str | bytes]) -> bytes:
        """Return the cached value. If there is none, return `load(key)` and cache it, unless another process
        has cached a value first. Concurrent callers in this process share one load."""

        def loaded() -> bytes:
            value = arguments.synchronous(load(key), "load", "use an AsyncSharedCache")
            return arguments.octets(value, "what was loaded")

        def put(value: bytes) -> None:
            # The caller gets the loaded value even if caching it fails.
            with suppress(KvError):
                self._kv._call(self._entries.put(key, value, None, if_absent=True), None)

        return self._loads.load_and_put(self._load_key(key), lambda: self.get(key), loaded, put)

    @overload
    def cached(self, function: F, *, name: str | None = None) -> F: ...
    @overload
    def cached(self, *, name: str) -> Callable[[F], F]: ...

    def cached(self, function: Any = None, *, name: str | None = None) -> Any:
        """Decorate a function to cache its results as JSON, keyed by its name and arguments, for all
        programs.

            @pages.cached
            def load_user(name): ...

        `name` replaces the function's name in the keys. Closures and bound methods need it if they differ
        only in the objects that they use; without it, decorating the second one raises TypeError."""
        if function is None:
            return functools.partial(self.cached, name=name)
        if inspect.iscoroutinefunction(function):
            raise TypeError("an `async def` is not awaited here: decorate it with an AsyncSharedCache")

        @functools.wraps(function)
        def made(*args: Any, **keywords: Any) -> Any:
            def load(_: str | bytes) -> str:
                result = function(*args, **keywords)
                return json.dumps(arguments.synchronous(result, named, "use an AsyncSharedCache"))

            return json.loads(self.get_or_load(key_of(named, args, keywords), load))

        named = self._names.give(function, made, name)
        return made

    def forget(self, cached: Callable[..., Any], *args: Any, **keywords: Any) -> bool:
        """Remove a decorated function's result for these arguments: `pages.forget(load_user, "ann")`."""
        return self.delete(self._names.key_to_forget(FunctionCall(cached, args, keywords)))


class AsyncSharedCache(_Shared):
    """`SharedCache` for an AsyncClient."""

    def __init__(
        self, kv: AsyncClient, name: str, *, replicated: bool = False, ttl: Duration | None = None
    ) -> None:
        check_client(kv, is_blocking=False)
        super().__init__(kv, name, replicated, ttl)
        self._kv = kv

    @overload
    async def get(self, key: str | bytes) -> bytes | None: ...
    @overload
    async def get(self, key: str | bytes, default: D) -> bytes | D: ...

    async def get(self, key: str | bytes, default: object = None) -> object:
        found = self._entries.value(await self._kv._call(self._entries.get(key), None))
        return default if found is None else found

    async def put(self, key: str | bytes, value: str | bytes, *, ttl: Duration | None = None) -> None:
        """Store a value. `ttl` overrides the cache's TTL."""
        try:
            async with self._loads.writing_async(self._load_key(key)):
                await self._kv._call(self._entries.put(key, value, ttl), None)
        except OutcomeUnknown as error:
            if not is_session_unknown(error):  # see `SharedCache.put`
                raise
            await self.delete(key)

    async def delete(self, key: str | bytes) -> bool:
        """Remove an entry, and return whether it existed."""
        async with self._loads.writing_async(self._load_key(key)):
            return self._entries.was_there(await self._kv._call(self._entries.delete(key), None))

    async def get_or_load(
        self, key: str | bytes, load: Callable[[str | bytes], Awaitable[str | bytes]]
    ) -> bytes:
        """Like `SharedCache.get_or_load`, but awaits `load`."""

        async def loaded() -> bytes:
            return arguments.octets(await load(key), "what was loaded")

        async def put(value: bytes) -> None:
            with suppress(KvError):
                await self._kv._call(self._entries.put(key, value, None, if_absent=True), None)

        return await self._loads.load_and_put_async(self._load_key(key), lambda: self.get(key), loaded, put)

    @overload
    def cached(self, function: F, *, name: str | None = None) -> F: ...
    @overload
    def cached(self, *, name: str) -> Callable[[F], F]: ...

    def cached(self, function: Any = None, *, name: str | None = None) -> Any:
        """Like `SharedCache.cached`, but decorates an `async def`."""
        if function is None:
            return functools.partial(self.cached, name=name)

        @functools.wraps(function)
        async def made(*args: Any, **keywords: Any) -> Any:
            async def load(_: str | bytes) -> str:
                return json.dumps(await function(*args, **keywords))

            return json.loads(await self.get_or_load(key_of(named, args, keywords), load))

        named = self._names.give(function, made, name)
        return made

    async def forget(self, cached: Callable[..., Any], *args: Any, **keywords: Any) -> bool:
        """Remove a decorated function's result for these arguments."""
        return await self.delete(self._names.key_to_forget(FunctionCall(cached, args, keywords)))
