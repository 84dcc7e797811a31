"""A cache that programs share: in the memory of the nodes, or as ordinary keys of the store."""

from __future__ import annotations

import functools
import inspect
import json
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, overload

from kvstore.apps.following import check_client
from kvstore.apps.functions import FunctionCall, FunctionNames, key_of
from kvstore.apps.store_loads import loads_of
from kvstore.client import arguments, cached, op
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


class _Entries(Protocol):
    """How entries are asked for."""

    def get(self, key: str | bytes) -> Operation[Any]: ...

    def put(
        self, key: str | bytes, value: str | bytes, ttl: Duration | None, *, if_absent: bool = False
    ) -> Operation[Any]: ...

    def delete(self, key: str | bytes) -> Operation[Any]: ...

    def value(self, found: Any) -> bytes | None:
        """What a `get` has found."""
        ...

    def was_there(self, deleted: Any) -> bool: ...


class _InMemory:
    """Those that the nodes hold in memory."""

    def __init__(self, name: str, ttl: Duration | None) -> None:
        self._name = name
        self._ttl = ttl

    def get(self, key: str | bytes) -> Operation[bytes | None]:
        return cached.get(self._name, key)

    def put(
        self, key: str | bytes, value: str | bytes, ttl: Duration | None, *, if_absent: bool = False
    ) -> Operation[bool]:
        return cached.put(self._name, key, value, self._ttl if ttl is None else ttl, if_absent=if_absent)

    def delete(self, key: str | bytes) -> Operation[bool]:
        return cached.delete(self._name, key)

    def value(self, found: bytes | None) -> bytes | None:
        return found

    def was_there(self, deleted: bool) -> bool:
        return deleted


class _Replicated:
    """Those that are keys of the store."""

    def __init__(self, name: str, ttl: Duration | None) -> None:
        self._prefix = CACHED + f"{name}/".encode()
        self._ttl_s = REPLICATED_TTL if ttl is None else ttl

    def get(self, key: str | bytes) -> Operation[Any]:
        return op.get(self._key(key))

    def put(
        self, key: str | bytes, value: str | bytes, ttl: Duration | None, *, if_absent: bool = False
    ) -> Operation[Any]:
        ttl = self._ttl_s if ttl is None else ttl
        return op.put(self._key(key), value, ttl=ttl, if_absent=if_absent)

    def delete(self, key: str | bytes) -> Operation[Any]:
        return op.delete(self._key(key))

    def value(self, found: Any) -> bytes | None:
        return None if found is None else found.value

    def was_there(self, deleted: Any) -> bool:
        return bool(deleted.deleted)

    def _key(self, key: str | bytes) -> bytes:
        return self._prefix + arguments.octets(key, "key")


def _entries(name: str, replicated: bool, ttl: Duration | None) -> _Entries:
    check_name(name)
    if ttl is not None:
        ttl = arguments.seconds(ttl, "ttl")
    return _Replicated(name, ttl) if replicated else _InMemory(name, ttl)


def _is_gone(error: OutcomeUnknown) -> bool:
    """Whether another node leads than when the put began. If that was carried out before, it is lost; what
    others have put since must go too, for it may be older."""
    return is_session_unknown(error)


class _Shared:
    """What the blocking cache and the one for asyncio have in common."""

    def __init__(self, kv: Client | AsyncClient, name: str, replicated: bool, ttl: Duration | None) -> None:
        self._entries = _entries(name, replicated, ttl)
        self._cache = (name, replicated)
        # Of the client, since a program may well make several objects for one cache.
        self._loads = loads_of(kv)
        self._names: FunctionNames = kv._driver.attached.setdefault(
            (FunctionNames, self._cache), FunctionNames()
        )

    def _load_key(self, key: str | bytes) -> Hashable:
        return self._cache, arguments.octets(key, "key")


class SharedCache(_Shared):
    """A cache for all programs that give it the same name. For any thread.

        pages = SharedCache(kv, "pages")
        pages.get_or_load("/home", render)

    Its entries are in the memory of the nodes: a `get` shows the last `put`, or nothing if the node is gone
    that had it. `kvctl cache create pages` makes it, and says how much they may take. With `replicated=True`
    they are keys `_cached/NAME/KEY`, of which nothing is lost with a node.

    `ttl` is how long an entry lasts: by default as long as the cache says, 10 minutes if it is replicated.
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
        """`ttl` is for this entry, in place of the cache's."""
        try:
            with self._loads.writing(self._load_key(key)):
                self._kv._call(self._entries.put(key, value, ttl), None)
        except OutcomeUnknown as error:
            if not _is_gone(error):
                raise
            self.delete(key)

    def delete(self, key: str | bytes) -> bool:
        """Whether it was there."""
        with self._loads.writing(self._load_key(key)):
            return self._entries.was_there(self._kv._call(self._entries.delete(key), None))

    def get_or_load(self, key: str | bytes, load: Callable[[str | bytes], str | bytes]) -> bytes:
        """What is cached, or else what `load(key)` returns, which is cached then unless another process was
        quicker. Who asks for the key in this process meanwhile waits for the same load."""

        def loaded() -> bytes:
            value = arguments.synchronous(load(key), "load", "use an AsyncSharedCache")
            return arguments.octets(value, "what was loaded")

        def put(value: bytes) -> None:
            # It is here, whatever becomes of the copy.
            with suppress(KvError):
                self._kv._call(self._entries.put(key, value, None, if_absent=True), None)

        return self._loads.load_and_put(self._load_key(key), lambda: self.get(key), loaded, put)

    @overload
    def cached(self, function: F, *, name: str | None = None) -> F: ...
    @overload
    def cached(self, *, name: str) -> Callable[[F], F]: ...

    def cached(self, function: Any = None, *, name: str | None = None) -> Any:
        """Decorate a function: its results are kept as JSON, by its name and arguments, for all programs.

            @pages.cached
            def load_user(name): ...

        `name` stands for the function in the keys. Closures and bound methods need one if only the objects
        that they use tell them apart: without it, the second of them raises TypeError.
        """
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
        """Forget what a decorated function returned for these arguments: `pages.forget(load_user, "ann")`."""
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
        """`ttl` is for this entry, in place of the cache's."""
        try:
            async with self._loads.writing_async(self._load_key(key)):
                await self._kv._call(self._entries.put(key, value, ttl), None)
        except OutcomeUnknown as error:
            if not _is_gone(error):
                raise
            await self.delete(key)

    async def delete(self, key: str | bytes) -> bool:
        """Whether it was there."""
        async with self._loads.writing_async(self._load_key(key)):
            return self._entries.was_there(await self._kv._call(self._entries.delete(key), None))

    async def get_or_load(
        self, key: str | bytes, load: Callable[[str | bytes], Awaitable[str | bytes]]
    ) -> bytes:
        """What is cached, or else what `await load(key)` returns, as `SharedCache.get_or_load` does."""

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
        """Decorate an `async def`, as `SharedCache.cached` does a `def`."""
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
        """Forget what a decorated function returned for these arguments."""
        return await self.delete(self._names.key_to_forget(FunctionCall(cached, args, keywords)))
