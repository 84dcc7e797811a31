"""A cache in this process."""

import functools
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Iterator
from datetime import timedelta
from types import CoroutineType
from typing import Any, Final, NamedTuple, TypedDict, Unpack, cast, overload

from kvstore.apps.caches.functions import (
    FunctionCall,
    Keys,
    check_keys,
    check_options,
    keys_to_forget,
    qualified_name,
)
from kvstore.apps.caches.loads import ABSENT, Absent, Loads
from kvstore.base.interruptions import SafeLock
from kvstore.errors import InvalidArgument
from kvstore.rules.caches.entries import Entries
from kvstore.types import plain_text
from kvstore.units import duration_ms

TTL_MS_MAX: Final = 3650 * 86_400_000


class CachedOptions(TypedDict, total=False):
    key: Callable[..., Hashable] | None
    ttl: float | str | timedelta | None
    name: str | None


class CacheStats(NamedTuple):
    """What a `Cache` holds now, and what it has counted so far."""

    entries: int
    weight: int
    hits: int
    misses: int
    evictions: int


class Cache[K: Hashable, V]:
    """A thread-safe cache in this process, bounded by the number or the weight of its values.

        users = Cache(10_000, policy="sieve", ttl=60)
        users.get_or_load("ann", load_user)

    Args:
        capacity: the maximum number of entries, or with `weigh` the maximum sum of their weights.
        policy: the eviction policy: "lru" (default), "lfu", "fifo" or "sieve".
        ttl: the lifetime of an entry: seconds, a timedelta, or text like "10m". None keeps it until it is
            evicted.
        weigh: returns the weight of a value as an integer; 0 counts as 1. `len` suits bytes and text."""

    def __init__(
        self,
        capacity: int,
        *,
        policy: str = "lru",
        ttl: float | str | timedelta | None = None,
        weigh: Callable[[V], int] | None = None,
    ) -> None:
        self._loads: Loads[K, V] = Loads(self._find, self._keep, self._forked)
        self._entries = Entries(capacity, policy, time.monotonic, self._loads.lock)
        self._ttl_s = _seconds(ttl)
        self._weigh = weigh
        self._decorated: set[str] = set()
        """The qualified names of the functions that `cached` has decorated without a `key` or a `name`. The
        functions themselves would keep their objects alive."""
        if type(self).get is Cache.get:
            # Bind `get` directly to the entries. The extra method call would take a quarter of a hit's time.
            self.get = self._entries.get  # type: ignore[method-assign]

    def __len__(self) -> int:
        return len(self._entries)

    @overload
    def get(self, key: K) -> V | None: ...
    @overload
    def get[D](self, key: K, default: D) -> V | D: ...

    def get(self, key: K, default: Any = None) -> Any:
        """Return the key's value, or `default` if it is missing or has expired."""
        return self._entries.get(key, default)

    def get_many(self, keys: Iterable[K]) -> dict[K, V]:
        """Return the values of those keys that are cached."""
        found = ((key, self.get(key, ABSENT)) for key in check_keys(keys))
        return {key: value for key, value in found if value is not ABSENT}

    def put(self, key: K, value: V, *, ttl: float | str | timedelta | None = None) -> None:
        """Store a value, unless it is heavier than the capacity. `ttl` overrides the cache's TTL."""
        ttl_s = self._ttl_s if ttl is None else _seconds(ttl)
        with self._loads.lock:
            self._loads.forget(key)
            self._entries.put(key, value, self._weight(value), ttl_s)

    def delete(self, key: K) -> bool:
        """Remove an entry and return whether it existed. The result of a load in progress will not be
        stored."""
        with self._loads.lock:
            self._loads.forget(key)
            return self._entries.delete(key)

    def clear(self) -> None:
        """Remove all entries."""
        with self._loads.lock:
            self._loads.forget_all()
            self._entries.clear()

    def stats(self) -> CacheStats:
        """Return the number and the weight of the entries, and the counts of hits, misses and evictions."""
        with self._loads.lock:
            entries = self._entries
            return CacheStats(len(entries), entries.weight, entries.hits, entries.misses, entries.evictions)

    # Loading what is missing.

    def get_or_load(self, key: K, load: Callable[[K], V]) -> V:
        """Return the cached value, or else store and return `load(key)`. Concurrent callers for the same key
        share one load. If it raises, they all get the exception, which is not cached. An iterator
        raises TypeError, because only its first caller could read it."""
        found: V | Absent = self._entries.get(key, ABSENT)
        return self._loads.get(key, functools.partial(_loaded, load)) if found is ABSENT else found

    async def get_or_await(self, key: K, load: Callable[[K], Awaitable[V]]) -> V:
        """Like `get_or_load`, but awaits `load`. If the loading task is cancelled, a waiting task takes
        over."""
        found: V | Absent = self._entries.get(key, ABSENT)
        return (
            await self._loads.get_async(key, functools.partial(_awaited, load)) if found is ABSENT else found
        )

    @overload
    def cached[F: Callable[..., Any]](self, function: F, **options: Unpack[CachedOptions]) -> F: ...
    @overload
    def cached[F: Callable[..., Any]](self, **options: Unpack[CachedOptions]) -> Callable[[F], F]: ...

    def cached(
        self,
        function: Any = None,
        *,
        key: Callable[..., Hashable] | None = None,
        ttl: float | str | timedelta | None = None,
        name: str | None = None,
    ) -> Any:
        """Decorate a `def` or `async def` to cache its results by its arguments, which must be hashable.
        Several functions may share a cache.

            @users.cached
            def load_user(name): ...

        Args:
            key: gets the arguments of a call, and returns what identifies the result in their place.
            ttl: overrides the cache's TTL.
            name: functions with the same name share their results."""
        ttl_s = _seconds(ttl)
        if function is None:
            return functools.partial(self.cached, key=key, ttl=ttl, name=name)
        check_options(function, key, name)
        calls = cast("Cache[Any, Any]", self)

        keys = Keys(function, key, _key_maker(name or function, ttl_s))
        bind, key_of = keys.bind, keys.of
        made: Any
        if inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__):

            async def made(*args: Any, **keywords: Any) -> Any:
                call = key_of(*bind(*args, **keywords))
                return await calls.get_or_await(call, lambda _: function(*args, **keywords))
        else:

            def made(*args: Any, **keywords: Any) -> Any:
                call = key_of(*bind(*args, **keywords))
                return calls.get_or_load(call, lambda _: function(*args, **keywords))

        if key is None and name is None:
            self._decorated.add(qualified_name(function))
        return keys.mark(functools.update_wrapper(made, function), id(self))

    def forget(self, cached: Callable[..., Any], *args: Any, **keywords: Any) -> bool:
        """Remove a decorated function's result for these arguments, and return whether it was cached:
        `users.forget(load_user, "ann")`. Raises TypeError if this cache has not decorated the function, or
        the function does not take the arguments."""
        keys = keys_to_forget(id(self), FunctionCall(cached, args, keywords), self._undecorated)
        return sum(map(self.delete, keys)) > 0

    def _undecorated(self, function: Any) -> Keys | None:
        is_known = qualified_name(function) in self._decorated
        return Keys(function, None, _key_maker(function, None)) if is_known else None

    def _forked(self, lock: SafeLock) -> None:
        """Keep the entries after a fork, unless a thread of the parent was changing them at that moment."""
        inherited, self._entries.lock = self._entries.lock, lock
        if inherited is not None and not inherited.acquire(False):
            self._entries.clear()

    def _find(self, key: K) -> V | Absent:
        found: V | Absent = self._entries.peek(key, ABSENT)
        return found

    def _keep(self, key: K, value: V) -> None:
        ttl_s = key.ttl_s if isinstance(key, _TimedCall) else self._ttl_s
        self._entries.put(key, value, self._weight(value), ttl_s)

    def _weight(self, value: V) -> int:
        if self._weigh is None:
            return 1
        weight = self._weigh(value)
        if type(weight) is not int or weight < 0:
            raise InvalidArgument(f"weigh must return a whole number of at least 0, got {weight!r:.80}")
        return weight or 1


class _TimedCall(tuple[Any, ...]):
    """The cache key of a function call whose result has its own TTL. It compares equal to the same tuple
    without a TTL."""

    ttl_s: float

    def __new__(cls, call: tuple[Any, ...], ttl_s: float) -> _TimedCall:
        made = super().__new__(cls, call)
        made.ttl_s = ttl_s
        return made


def _key_maker(owner: object, ttl_s: float | None) -> Callable[[tuple[Any, ...], dict[str, Any]], Hashable]:
    def key_of(args: tuple[Any, ...], keywords: dict[str, Any]) -> Hashable:
        call = owner, args, tuple(sorted(keywords.items())) if keywords else ()
        return call if ttl_s is None else _TimedCall(call, ttl_s)

    return key_of


def _loaded[K: Hashable, V](load: Callable[[K], V], key: K) -> V:
    return _reusable(load(key))


async def _awaited[K: Hashable, V](load: Callable[[K], Awaitable[V]], key: K) -> V:
    return _reusable(await load(key))


def _reusable[V](value: V) -> V:
    """Refuse a loaded value that its first caller would use up."""
    if isinstance(value, CoroutineType):
        value.close()
        raise TypeError(
            "the function returned a coroutine, which cannot be kept: use get_or_await, or decorate the "
            "`async def` itself"
        )
    # A mock also has the methods of an iterator, but `iter` does not return the mock itself.
    if (isinstance(value, Iterator) and iter(value) is value) or (
        isinstance(value, AsyncIterator) and aiter(value) is value
    ):
        raise TypeError(
            f"the function returned a {type(value).__name__}, which can be read only once: return a list"
        )
    return value


def _seconds(ttl: float | str | timedelta | None) -> float | None:
    if isinstance(ttl, timedelta):
        ttl = ttl.total_seconds()
    return None if ttl is None else duration_ms(plain_text(ttl), "ttl", 1, TTL_MS_MAX) / 1000
