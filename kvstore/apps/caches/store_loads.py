"""Loads missing values and writes them to the store, without overwriting this process's newer writes."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Hashable
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol

from kvstore.apps.caches.loads import Loads
from kvstore.base.interruptions import Latch
from kvstore.client.guard import unguarded
from kvstore.client.steps import Runner, Steps

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Client

_moments: Final = count()
"""Orders the events of this process."""


class Lookup(Protocol):
    """The requests around one load. With an AsyncClient, each method returns an awaitable."""

    def find(self) -> Any: ...
    def begin_load(self) -> Any: ...
    def fill(self, value: bytes) -> Any:
        """Return False if the store's answer means that the entry may have been deleted during the load."""

    def end_load(self) -> Any: ...


class _Answer(NamedTuple):
    value: bytes
    current_at: int
    """No delete that had returned at this moment is newer than the value."""


class StoreLoads(Loads[Hashable, _Answer]):
    """A write to a key makes a running load of that key outdated, so the loaded value is not stored. If the
    load has already sent its put, the write waits for it. Otherwise the put could arrive later and undo the
    write.

    A caller may have come after another process's delete. So it shares an answer only if it came before the
    read was sent, the load began, or the fill that succeeded was sent. Otherwise it tries again. Once is
    enough: the next read begins after it came."""

    def _reset(self) -> None:
        super()._reset()
        self._putting: dict[Hashable, Latch] = {}

    def load_and_put(self, key: Hashable, lookup: Lookup, load: Callable[[], bytes]) -> bytes:
        """Return what the lookup finds in the store, or else call `load` and store its result. Unlike
        `write`, this is not a generator of `Steps`, because `load` may itself call a cached function."""
        find: Callable[[], bytes | None] = lookup.find
        came_at = next(_moments)
        # If a load is running, read the store before waiting for it: another process may have put a newer
        # value.
        if self._is_loading(key) and (found := find()) is not None:
            return found

        def work(_: Hashable) -> _Answer:
            current_at, found = next(_moments), find()
            if found is None:
                lookup.begin_load()
                try:
                    current_at, found = next(_moments), load()
                    loaded_at = next(_moments)
                    if self._begin_put(key, threading.get_ident()) and lookup.fill(found):
                        current_at = loaded_at
                except Exception:  # not `finally`: Ctrl-C and cancellation must not wait for the store
                    lookup.end_load()
                    raise
                lookup.end_load()
            return _Answer(found, current_at)

        value, current_at = self.get(key, work)
        if current_at < came_at:
            value, _ = self.get(key, work)
        return value

    async def load_and_put_async(
        self, key: Hashable, lookup: Lookup, load: Callable[[], Awaitable[bytes]]
    ) -> bytes:
        find: Callable[[], Awaitable[bytes | None]] = lookup.find
        came_at = next(_moments)
        if self._is_loading(key) and (found := await find()) is not None:
            return found

        async def work(_: Hashable) -> _Answer:
            current_at, found = next(_moments), await find()
            if found is None:
                await lookup.begin_load()
                try:
                    current_at, found = next(_moments), await load()
                    loaded_at = next(_moments)
                    if self._begin_put(key, asyncio.current_task()) and await lookup.fill(found):
                        current_at = loaded_at
                except Exception:
                    await lookup.end_load()
                    raise
                await lookup.end_load()
            return _Answer(found, current_at)

        value, current_at = await self.get_async(key, work)
        if current_at < came_at:
            value, _ = await self.get_async(key, work)
        return value

    def _is_loading(self, key: Hashable) -> bool:
        with self.lock:
            return key in self._loads

    def _begin_put(self, key: Hashable, owner: Any) -> bool:
        """Return whether the owner's load may be stored. If so, writes wait until that load has ended."""
        with self.lock:
            load = self._loads.get(key)
            return load is not None and load.owner == owner and self._putting.setdefault(key, load) is load

    def _remove(self, key: Hashable, load: Latch) -> None:
        super()._remove(key, load)
        if self._putting.get(key) is load:
            del self._putting[key]

    def write(self, runner: Runner, keys: list[Hashable], call: Callable[[], object]) -> Steps[Any]:
        """Run `call`, which puts or deletes `keys`, and return its result."""
        for putting in self._outdate(keys):
            yield runner.wait(putting)  # bounded by the client's timeout
        try:
            with unguarded():
                return (yield call())
        finally:
            self._outdate(keys)

    def keys_in_progress(self) -> set[Hashable]:
        with self.lock:
            return {*self._loads, *self._putting}

    def _outdate(self, keys: list[Hashable]) -> list[Latch]:
        with self.lock:
            for key in keys:
                self.forget(key)
            return [self._putting[key] for key in keys if key in self._putting]


def loads_of(kv: Client | AsyncClient) -> StoreLoads:
    """Return the loads that all caches of this client, or of this namespace of it, share."""
    prefix = None if kv._kvstore_namespace is None else kv._kvstore_namespace.prefix
    loads: StoreLoads = kv._root._driver.attached.setdefault((StoreLoads, prefix), StoreLoads())
    return loads
