"""Single-flight loading: concurrent callers that want the same key share one load."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Hashable
from enum import Enum
from typing import Any, Final

from kvstore.base import forks
from kvstore.base.interruptions import Latch, SafeLock, is_from_signal
from kvstore.client.guard import unguarded


class Absent(Enum):
    """Marks a missing entry, because None may be a cached value."""

    ABSENT = 0


ABSENT: Final = Absent.ABSENT


class _Load[V](Latch):
    """A load in progress, which is set at its end."""

    def __init__(self, owner: Any) -> None:
        super().__init__()
        self.owner = owner
        self.value: V | Absent = ABSENT
        self.error: Exception | None = None

    def result(self) -> V | Absent:
        """Return ABSENT if the loader was interrupted or cancelled."""
        if self.error is not None:
            raise self.error
        return self.value


class Loads[K: Hashable, V](forks.PerProcess):
    """The loads in progress. Callers in any thread or event loop wait for the load of their key. If it
    raises, they all get the exception, which is not cached."""

    def __init__(
        self,
        find: Callable[[K], V | Absent] = lambda _: ABSENT,
        keep: Callable[[K, V], None] = lambda key, value: None,
        forked: Callable[[SafeLock], None] = lambda lock: None,
    ) -> None:
        """`find` looks up a cached value, and `keep` stores a loaded value. Both are called with `lock` held;
        callers of `forget` must hold it too. `forked` receives the new lock in a forked child."""
        super().__init__()
        self._find, self._keep, self._forked = find, keep, forked
        self._reset()

    def _reset(self) -> None:
        # Reentrant, because the finalizer of a value may use its cache.
        self._lock = SafeLock(threading.RLock())
        self._loads: dict[K, _Load[V]] = {}

    def _on_fork(self) -> None:
        """Forget the parent's loads, whose threads do not exist in this process."""
        self._reset()
        self._forked(self._lock)

    @property
    def lock(self) -> SafeLock:
        self._notice_fork()
        return self._lock

    def forget(self, key: K) -> None:
        """Mark the key's load as outdated: its result is not stored, and later callers start a new load."""
        self._loads.pop(key, None)

    def forget_all(self) -> None:
        self._loads.clear()

    def get(self, key: K, load: Callable[[K], V]) -> V:
        own: _Load[V] = _Load(threading.get_ident())
        try:
            while isinstance(found := self._join(key, own), _Load):
                if found is own:
                    with unguarded():
                        return self._end(key, own, load(key))
                found.wait()
                if (value := found.result()) is not ABSENT:
                    return value
            return found
        except BaseException as error:
            self._fail(key, own, error)
            raise

    async def get_async(self, key: K, load: Callable[[K], Awaitable[V]]) -> V:
        own: _Load[V] = _Load(asyncio.current_task())
        try:
            while isinstance(found := self._join(key, own), _Load):
                if found is own:
                    with unguarded():
                        return self._end(key, own, await load(key))
                await found.wait_async()
                if (value := found.result()) is not ABSENT:
                    return value
            return found
        except BaseException as error:
            self._fail(key, own, error)
            raise

    def _join(self, key: K, own: _Load[V]) -> V | _Load[V]:
        """Return the cached value or the key's load. If that is `own`, the caller must perform it."""
        with self.lock:
            found = self._find(key)
            if found is not ABSENT:
                return found
            load = self._loads.setdefault(key, own)
        if load is not own and load.owner == own.owner:
            raise RuntimeError(f"loading {key!r:.80} asks for itself")
        return load

    def _end(self, key: K, load: _Load[V], value: V) -> V:
        with self.lock:
            if self._loads.get(key) is load:
                self._keep(key, value)
            self._remove(key, load)
        load.value = value
        load.set()
        return value

    def _fail(self, key: K, load: _Load[V], error: BaseException) -> None:
        with self.lock:
            self._remove(key, load)
        if isinstance(error, Exception) and not is_from_signal(error):
            load.error = error
        load.set()

    def _remove(self, key: K, load: Latch) -> None:
        if self._loads.get(key) is load:
            del self._loads[key]
