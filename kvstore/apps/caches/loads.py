"""Single-flight loading: concurrent callers that want the same key share one load."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Hashable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from enum import Enum
from typing import Any, Final, Generic, TypeVar

from kvstore.base import forks

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class Absent(Enum):
    """Marks a missing entry, because None may be a cached value."""

    ABSENT = 0


ABSENT: Final = Absent.ABSENT


class _Load(Future[tuple[V] | None]):
    """A load in progress. Its result is `(value,)`, or None if the loader was interrupted or cancelled."""

    def __init__(self, owner: Any) -> None:
        super().__init__()
        self.owner = owner
        # Mark the future as running, so that a waiter cannot cancel it.
        self.set_running_or_notify_cancel()


class Loads(forks.PerProcess, Generic[K, V]):
    """The loads in progress. Callers in any thread or event loop wait for the load of their key. If it
    raises, they all get the exception, which is not cached."""

    def __init__(
        self,
        find: Callable[[K], V | Absent] = lambda _: ABSENT,
        keep: Callable[[K, V], None] = lambda key, value: None,
        forked: Callable[[threading.RLock], None] = lambda lock: None,
    ) -> None:
        """`find` looks up a cached value, and `keep` stores a loaded value. Both are called with `lock` held;
        callers of `forget` must hold it too. `forked` receives the new lock in a forked child."""
        super().__init__()
        self._find, self._keep, self._forked = find, keep, forked
        self._reset()

    def _reset(self) -> None:
        # Reentrant, because the finalizer of a value may use its cache.
        self._lock = threading.RLock()
        self._loads: dict[K, _Load[V]] = {}

    def _on_fork(self) -> None:
        """Forget the parent's loads, whose threads do not exist in this process."""
        self._reset()
        self._forked(self._lock)

    @property
    def lock(self) -> threading.RLock:
        self._notice_fork()
        return self._lock

    def forget(self, key: K) -> None:
        """Mark the key's load as outdated: its result is not stored, and later callers start a new load."""
        self._loads.pop(key, None)

    def forget_all(self) -> None:
        self._loads.clear()

    def get(self, key: K, load: Callable[[K], V]) -> V:
        while True:
            found, is_mine = self._join(key, threading.get_ident())
            if not isinstance(found, _Load):
                return found
            if is_mine:
                with self._reporting_failure(key, found):
                    value = load(key)
                    self._end(key, found, value)
                return value
            loaded = found.result()
            if loaded is not None:
                return loaded[0]

    async def get_async(self, key: K, load: Callable[[K], Awaitable[V]]) -> V:
        while True:
            found, is_mine = self._join(key, asyncio.current_task())
            if not isinstance(found, _Load):
                return found
            if is_mine:
                with self._reporting_failure(key, found):
                    value = await load(key)
                    self._end(key, found, value)
                return value
            loaded = await asyncio.wrap_future(found)
            if loaded is not None:
                return loaded[0]

    def _join(self, key: K, owner: Any) -> tuple[V | _Load[V], bool]:
        """Return the cached value or the key's load, and whether the caller must perform that load."""
        with self.lock:
            found = self._find(key)
            if found is not ABSENT:
                return found, False
            load = self._loads.get(key)
            if load is None:
                load = self._loads[key] = _Load(owner)
                return load, True
        if load.owner == owner:
            raise RuntimeError(f"loading {key!r:.80} asks for itself")
        return load, False

    def _end(self, key: K, load: _Load[V], value: V) -> None:
        with self.lock:
            if self._loads.get(key) is load:
                self._keep(key, value)
                self._loads.pop(key, None)
        load.set_result((value,))

    @contextmanager
    def _reporting_failure(self, key: K, load: _Load[V]) -> Iterator[None]:
        """Wake up the waiters if the load raises or is interrupted."""
        try:
            yield
        except BaseException as error:
            with self.lock:
                if self._loads.get(key) is load:
                    del self._loads[key]
            if isinstance(error, Exception):
                load.set_exception(error)
            else:
                load.set_result(None)
            raise
