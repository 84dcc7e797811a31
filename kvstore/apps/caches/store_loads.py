"""Loads missing values and writes them to the store, without overwriting this process's newer writes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Hashable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from kvstore.apps.caches.loads import Loads
from kvstore.client.steps import Runner, Steps

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Client


class StoreLoads(Loads[Hashable, bytes]):
    """A write to a key makes a running load of that key outdated, so the loaded value is not stored. If the
    load has already sent its put, the write waits for it. Otherwise the put could arrive later and undo the
    write."""

    def _reset(self) -> None:
        super()._reset()
        self._putting: dict[Hashable, Future[None]] = {}

    def load_and_put(
        self,
        key: Hashable,
        find: Callable[[], bytes | None],
        load: Callable[[], bytes],
        put: Callable[[bytes], None],
    ) -> bytes:
        """Return what `find` reads from the store. If that is None, call `load` and pass its result to
        `put`. Unlike `write`, this is not a generator of `Steps`, because `load` may itself call a cached
        function."""
        # If a load is running, read the store before waiting for it: another process may have put a newer
        # value.
        if self._is_loading(key) and (found := find()) is not None:
            return found

        def work(_: Hashable) -> bytes:
            found = find()
            if found is None:
                found = load()
                with self._may_put(key, threading.get_ident()) as may_put:
                    if may_put:
                        put(found)
            return found

        return self.get(key, work)

    async def load_and_put_async(
        self,
        key: Hashable,
        find: Callable[[], Awaitable[bytes | None]],
        load: Callable[[], Awaitable[bytes]],
        put: Callable[[bytes], Awaitable[None]],
    ) -> bytes:
        if self._is_loading(key) and (found := await find()) is not None:
            return found

        async def work(_: Hashable) -> bytes:
            found = await find()
            if found is None:
                found = await load()
                with self._may_put(key, asyncio.current_task()) as may_put:
                    if may_put:
                        await put(found)
            return found

        return await self.get_async(key, work)

    def _is_loading(self, key: Hashable) -> bool:
        with self.lock:
            return key in self._loads

    @contextmanager
    def _may_put(self, key: Hashable, owner: Any) -> Iterator[bool]:
        putting: Future[None] = Future()
        putting.set_running_or_notify_cancel()
        with self.lock:
            load = self._loads.get(key)
            is_current = load is not None and load.owner == owner
            may_put = is_current and self._putting.setdefault(key, putting) is putting
        try:
            yield may_put
        finally:
            if may_put:
                with self.lock:
                    self._putting.pop(key, None)
                putting.set_result(None)

    def write(self, runner: Runner, keys: list[Hashable], call: Callable[[], object]) -> Steps[Any]:
        """Run `call`, which puts or deletes `keys`, and return its result."""
        for putting in self._outdate(keys):
            yield runner.wait(putting)  # bounded by the client's timeout
        try:
            return (yield call())
        finally:
            self._outdate(keys)

    def keys_in_progress(self) -> set[Hashable]:
        with self.lock:
            return {*self._loads, *self._putting}

    def _outdate(self, keys: list[Hashable]) -> list[Future[None]]:
        with self.lock:
            for key in keys:
                self.forget(key)
            return [self._putting[key] for key in keys if key in self._putting]


def loads_of(kv: Client | AsyncClient) -> StoreLoads:
    """Return the loads that all caches of this client, or of this namespace of it, share."""
    prefix = None if kv._kvstore_namespace is None else kv._kvstore_namespace.prefix
    loads: StoreLoads = kv._root._driver.attached.setdefault((StoreLoads, prefix), StoreLoads())
    return loads
