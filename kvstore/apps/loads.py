"""One load of a key at a time, for all who want it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Hashable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from enum import Enum
from typing import Any, Final, Generic, TypeVar

from kvstore import forks

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class Absent(Enum):
    """None may be a value."""

    ABSENT = 0


ABSENT: Final = Absent.ABSENT


class _Load(Future[tuple[V] | None]):
    """Ends with the value, or with None if whoever loads was interrupted or cancelled."""

    def __init__(self, owner: Any) -> None:
        super().__init__()
        self.owner = owner
        # From here on nobody who waits can cancel it.
        self.set_running_or_notify_cancel()


class Loads(forks.PerProcess, Generic[K, V]):
    """Whoever wants a key that is being loaded waits for that load, in any thread and event loop. Its
    exception reaches all of them, and is not remembered."""

    def __init__(
        self,
        find: Callable[[K], V | Absent] = lambda _: ABSENT,
        keep: Callable[[K, V], None] = lambda key, value: None,
        forked: Callable[[threading.RLock], None] = lambda lock: None,
    ) -> None:
        """`find` says what need not be loaded, `keep` is given what was. Both are called under `lock`, which
        `forget` leaves to its caller. `forked` is given the new lock of a child process."""
        super().__init__()
        self._find, self._keep, self._forked = find, keep, forked
        self._reset()

    def _reset(self) -> None:
        # Values may have finalizers that come back to their cache.
        self._lock = threading.RLock()
        self._loads: dict[K, _Load[V]] = {}

    def _on_fork(self) -> None:
        """The threads that were loading have stayed with the parent."""
        self._reset()
        self._forked(self._lock)

    @property
    def lock(self) -> threading.RLock:
        self._notice_fork()
        return self._lock

    def forget(self, key: K) -> None:
        """What is being loaded is out of date: it will not be kept, and who comes from now on loads anew."""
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
        """The value, or the load that brings it and whether the caller has to carry it out."""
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
        """Whatever ends a load without a value, those who wait are told."""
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
