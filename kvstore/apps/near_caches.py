"""Keys of the store in this process's memory, kept true by a watch."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar, overload

from kvstore.apps.caches import Cache
from kvstore.apps.following import AsyncBackgroundWatch, BackgroundWatch, WatchCallbacks
from kvstore.apps.loads import ABSENT, Absent
from kvstore.apps.store_loads import loads_of
from kvstore.client import Client, Delete, Expire, Put, arguments
from kvstore.client.clock import claim_s
from kvstore.errors import Conflict, InvalidArgument, ReadTimeout, Unavailable

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Change
    from kvstore.client.arguments import Duration

D = TypeVar("D")

SILENCE_S_MAX: Final = 25.0
"""A watch says every 10 s that it goes on, and then knows all that is older than 15 s. So nothing is shown
that was replaced more than 40 s ago."""
OUTAGE_READ_S: Final = 0.5
"""How long a read may take where what is kept will do instead."""
OUTAGE_PAUSE_S: Final = 1.0
"""After a read that failed so, none is tried for so long."""
FIRST_WATCH_S: Final = 2.0
"""How long the first reads wait for the watch to begin, if their values must be kept for an outage."""
FIRST_WATCH_LOOK_S: Final = 0.005


class _Copies:
    """What was read: values by key, None for keys that do not exist. Whatever is told about a key removes it
    here, so that it does not matter in which order changes and answers arrive."""

    def __init__(self, prefix: str | bytes, capacity: int, outage: Duration) -> None:
        self.prefix = arguments.octets(prefix, "prefix")
        self._capacity = capacity
        self._outage_s = arguments.seconds(outage, "outage", may_be_zero=True, may_be_endless=True)
        self.forked()
        self.callbacks = WatchCallbacks(self.take, self.forked, begun=self.begun)

    def forked(self) -> None:
        """The watch is the parent's, and its threads may have held locks."""
        self.values: Cache[bytes, bytes | None] = Cache(self._capacity, policy="sieve")
        self._confirmed_at = self._failed_at = -math.inf
        self._first_read_at = math.inf

    def name(self, key: str | bytes) -> bytes:
        name = arguments.octets(key, "key")
        if not name.startswith(self.prefix):
            raise InvalidArgument(f"this near cache has only keys that begin with {self.prefix!r:.80}")
        return name

    def begun(self) -> None:
        self.values.clear()
        self._confirmed_at = claim_s()

    def take(self, change: Change) -> None:
        if isinstance(change, Put | Delete | Expire):
            self.values.delete(change.key)
            return
        if not self.are_current:
            # The changes since then are still to come, and reads have shown some of them.
            self.values.clear()
        self._confirmed_at = claim_s()

    @property
    def are_current(self) -> bool:
        return claim_s() - self._confirmed_at < SILENCE_S_MAX

    def awaits_first_watch(self) -> bool:
        """Asked after the store has answered a read. Nothing can be kept before the watch has begun."""
        self._first_read_at = min(self._first_read_at, claim_s())
        is_early = claim_s() - self._first_read_at < FIRST_WATCH_S
        return is_early and self._outage_s > 0 and self._confirmed_at == -math.inf

    def for_outage(self, name: bytes) -> bytes | None | Absent:
        """What may be shown if the store cannot be asked."""
        if claim_s() - self._confirmed_at < self._outage_s:
            return self.values.get(name, ABSENT)
        return ABSENT

    @property
    def may_ask(self) -> bool:
        return claim_s() - self._failed_at >= OUTAGE_PAUSE_S

    def failed(self) -> None:
        self._failed_at = claim_s()

    def answered(self, name: bytes, value: bytes | None) -> bytes | None:
        """The store could be asked: what it answered must not be followed by what it replaced."""
        if value != self.values.get(name, value):
            self.values.delete(name)
        return value


class NearCache:
    """Keys of the store that begin with `prefix`, in this process's memory. For any thread.

        near = NearCache(kv, prefix="cfg/", capacity=1000)
        near.get("cfg/colour")

    What it shows is older than the store by the delay of a watch, by 40 s at most if that is cut. Writes
    through it are seen at once by all who use it.

    Args:
        capacity: the number of keys, also of such that do not exist.
        outage: for so long it shows what it has while the store cannot be asked.
    """

    def __init__(
        self, kv: Client, *, prefix: str | bytes, capacity: int = 1000, outage: Duration = 0.0
    ) -> None:
        self._kv = kv
        self._copies = _Copies(prefix, capacity, outage)
        self._following = BackgroundWatch(
            kv, self._copies.callbacks, prefix=self._copies.prefix, progress=True, resync=False
        )
        self._loads = loads_of(kv)

    def __enter__(self) -> NearCache:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """End the watch. Closing the client does so too."""
        self._following.close()

    @overload
    def get(self, key: str | bytes) -> bytes | None: ...
    @overload
    def get(self, key: str | bytes, default: D) -> bytes | D: ...

    def get(self, key: str | bytes, default: object = None) -> object:
        copies, name = self._copies, self._copies.name(key)
        self._following.start()
        value = copies.values.get_or_load(name, self._read) if copies.are_current else self._read_anew(name)
        return default if value is None else value

    def _read(self, name: bytes) -> bytes | None:
        item = self._kv.get(name)
        return None if item is None else item.value

    def _read_anew(self, name: bytes) -> bytes | None:
        copies, kept = self._copies, self._copies.for_outage(name)
        if kept is ABSENT:
            value = self._read(name)
            while copies.awaits_first_watch():
                time.sleep(FIRST_WATCH_LOOK_S)
            return copies.values.get_or_load(name, self._read) if copies.are_current else value
        if copies.may_ask:
            try:
                item = self._kv.get(name, timeout=OUTAGE_READ_S)
            except (Unavailable, ReadTimeout):
                copies.failed()
            else:
                return copies.answered(name, None if item is None else item.value)
        return kept

    def put(self, key: str | bytes, value: str | bytes, *, ttl: Duration | None = None) -> None:
        """Write it to the store."""
        name = self._copies.name(key)
        try:
            with self._loads.writing(name):
                self._kv.put(name, value, ttl=ttl)
        finally:
            self._copies.values.delete(name)

    def delete(self, key: str | bytes) -> bool:
        """Delete it in the store; False if it was not there."""
        name = self._copies.name(key)
        try:
            with self._loads.writing(name):
                return self._kv.delete(name).deleted > 0
        finally:
            self._copies.values.delete(name)

    def get_or_load(self, key: str | bytes, load: Callable[[str | bytes], str | bytes]) -> bytes:
        """What the store has, or else what `load(key)` returns, which is then written there unless another
        process was quicker. Who asks for the key in this process meanwhile waits for the same load."""

        def loaded() -> bytes:
            value = arguments.synchronous(load(key), "load", "use an AsyncNearCache")
            return arguments.octets(value, "what was loaded")

        def put(value: bytes) -> None:
            with suppress(Conflict):
                self._kv.put(name, value, if_absent=True)
            self._copies.values.delete(name)

        name = self._copies.name(key)
        found = self.get(name)
        return self._loads.load_and_put(name, lambda: self.get(name), loaded, put) if found is None else found


class AsyncNearCache:
    """`NearCache` for an AsyncClient."""

    def __init__(
        self, kv: AsyncClient, *, prefix: str | bytes, capacity: int = 1000, outage: Duration = 0.0
    ) -> None:
        self._kv = kv
        self._copies = _Copies(prefix, capacity, outage)
        self._following = AsyncBackgroundWatch(
            kv, self._copies.callbacks, prefix=self._copies.prefix, progress=True, resync=False
        )
        self._loads = loads_of(kv)

    async def __aenter__(self) -> AsyncNearCache:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """End the watch. Closing the client does so too."""
        self._following.close()

    @overload
    async def get(self, key: str | bytes) -> bytes | None: ...
    @overload
    async def get(self, key: str | bytes, default: D) -> bytes | D: ...

    async def get(self, key: str | bytes, default: object = None) -> object:
        copies, name = self._copies, self._copies.name(key)
        self._following.start()
        if copies.are_current:
            value = await copies.values.get_or_await(name, self._read)
        else:
            value = await self._read_anew(name)
        return default if value is None else value

    def peek(self, key: str | bytes) -> tuple[bytes | None, bool]:
        """What is in memory, without asking the store: the value, None if none is, and whether `get` would
        show it unasked. For who cannot afford a coroutine where nothing has to be waited for."""
        self._following.check()
        copies, name = self._copies, self._copies.name(key)
        if copies.are_current:
            return copies.values.get(name), True
        kept = copies.for_outage(name)
        return None if kept is ABSENT else kept, False

    async def _read(self, name: bytes) -> bytes | None:
        item = await self._kv.get(name)
        return None if item is None else item.value

    async def _read_anew(self, name: bytes) -> bytes | None:
        copies, kept = self._copies, self._copies.for_outage(name)
        if kept is ABSENT:
            value = await self._read(name)
            while copies.awaits_first_watch():  # noqa: ASYNC110 - `_Copies` also serves threads
                await asyncio.sleep(FIRST_WATCH_LOOK_S)
            return await copies.values.get_or_await(name, self._read) if copies.are_current else value
        if copies.may_ask:
            try:
                item = await self._kv.get(name, timeout=OUTAGE_READ_S)
            except (Unavailable, ReadTimeout):
                copies.failed()
            else:
                return copies.answered(name, None if item is None else item.value)
        return kept

    async def put(self, key: str | bytes, value: str | bytes, *, ttl: Duration | None = None) -> None:
        """Write it to the store."""
        name = self._copies.name(key)
        try:
            async with self._loads.writing_async(name):
                await self._kv.put(name, value, ttl=ttl)
        finally:
            self._copies.values.delete(name)

    async def delete(self, key: str | bytes) -> bool:
        """Delete it in the store; False if it was not there."""
        name = self._copies.name(key)
        try:
            async with self._loads.writing_async(name):
                return (await self._kv.delete(name)).deleted > 0
        finally:
            self._copies.values.delete(name)

    async def get_or_load(
        self, key: str | bytes, load: Callable[[str | bytes], Awaitable[str | bytes]]
    ) -> bytes:
        """What the store has, or else what `await load(key)` returns, as `NearCache.get_or_load` does."""

        async def loaded() -> bytes:
            return arguments.octets(await load(key), "what was loaded")

        async def put(value: bytes) -> None:
            with suppress(Conflict):
                await self._kv.put(name, value, if_absent=True)
            self._copies.values.delete(name)

        name = self._copies.name(key)
        found = await self.get(name)
        if found is not None:
            return found
        return await self._loads.load_and_put_async(name, lambda: self.get(name), loaded, put)
