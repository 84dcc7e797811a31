"""Background watches, in a thread or a task, that keep an in-memory copy up to date."""

import asyncio
import logging
import threading
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakSet

from kvstore.base import forks
from kvstore.base.interruptions import Latch, SafeLock, start
from kvstore.client.base.client import Commands
from kvstore.client.guard import unguarded
from kvstore.errors import Denied, KvError, Unauthenticated

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Change, Client, Watch

PAUSE_S: Final = 1.0
"""The pause before a failed watch is restarted."""

_WATCH_MODULES: Final = ("kvstore.client.eager", "kvstore.client.blocking.watch", "kvstore.base.encoding.api")
"""The modules that a watch imports lazily. They are loaded before the watch's thread starts."""

log = logging.getLogger("kvstore.apps.following")


class WatchCallbacks(NamedTuple):
    """The callbacks through which a background watch updates an in-memory copy of the watched keys."""

    on_change: Callable[[Change], None]
    on_fork: Callable[[], None]
    """Called in a forked child. There the copy no longer gets updates, and its locks may be stuck."""
    on_error: Callable[[KvError], None] = lambda error: None
    """Called when the watch fails. It is restarted after a pause."""
    on_start: Callable[[], None] = lambda: None
    """Called when a watch has started. No later change is missed, but earlier changes may have been."""


open_watches: WeakSet[_BaseWatch] = WeakSet()
"""The background watches of this process, for the tests that wait until a change is in force."""


class _BaseWatch(forks.PerProcess):
    _kv: Client | AsyncClient

    def __init__(self, copy: WatchCallbacks, watch: dict[str, Any]) -> None:
        super().__init__()
        self._copy = copy
        self._options = watch
        self._is_refused = False
        self._restart_count = 0
        self._current_count = 0
        """Which watch last brought the copy up to date, given as the value of `_restart_count` when that
        watch began."""
        open_watches.add(self)

    @property
    def is_behind(self) -> bool:
        """Whether the copy may still lack changes from before the last `restart`."""
        return self._current_count < self._restart_count and self._is_running and not self._kv.is_closed

    @property
    def _is_running(self) -> bool:
        raise NotImplementedError

    def restart(self) -> None:
        """Begin a new watch, which brings the copy up to date. Any thread may call this."""
        raise NotImplementedError

    def _on_start(self, restart_count: int) -> None:
        self._is_refused = False
        self._copy.on_start()
        if not self._options.get("snapshot"):
            self._current_count = restart_count

    def _on_change(self, change: Change, restart_count: int) -> None:
        self._copy.on_change(change)
        self._current_count = restart_count

    def _on_error(self, error: KvError) -> None:
        if is_refusal(error) and not self._is_refused:
            self._is_refused = True
            keys = self._options.get("key") or self._options["prefix"]
            log.warning("changes of the keys %r cannot be followed: %s", keys, error)
        self._copy.on_error(error)


class BackgroundWatch(_BaseWatch):
    """Passes the changes of `kv.watch(**watch)` to a copy, until this object or the client is closed. Call
    `start` before each use of the copy, so that a forked child starts its own watch."""

    _kv: Client

    def __init__(self, kv: Client, copy: WatchCallbacks, **watch: Any) -> None:
        check_client(kv, is_blocking=True)
        for name in _WATCH_MODULES:
            import_module(name)
        super().__init__(copy, watch)
        self._kv = kv
        self._reset()

    def _reset(self) -> None:
        self._first = SafeLock(threading.Lock())
        """Acquired, and never released, by the first thread that runs. Several may be started."""
        self._thread: threading.Thread | None = None
        self._watch: Watch | None = None
        self._end = Latch()

    def _on_fork(self) -> None:
        self._reset()
        self._copy.on_fork()

    def start(self) -> None:
        """Start the thread, unless this process has already started it."""
        self._notice_fork()
        if self._thread is None:
            thread = start(partial(self._run, self._process), "kvstore-following")
            self._thread = self._thread or thread  # type: ignore[redundant-expr] # `_run` sets it too

    def close(self) -> None:
        self._notice_fork()
        self._end.set()
        if self._watch is not None:
            self._watch.close()

    @property
    def _is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def restart(self) -> None:
        self._restart_count += 1
        if self._watch is not None:
            self._watch.close()

    def _run(self, process: int) -> None:
        if process != forks.process() or not self._first.acquire(blocking=False):
            return
        self._thread = threading.current_thread()
        # Check the process, because under gevent this thread is a greenlet and survives a fork.
        while process == forks.process() and not (self._end.is_set() or self._kv.is_closed):
            count = self._restart_count
            try:
                self._watch = watch = self._kv.watch(**self._options)
                # Check again, because a `close` or `restart` that came before `_watch` was set could not
                # close this watch.
                if self._end.is_set() or count != self._restart_count:
                    watch.close()
                    continue
                with watch:
                    forks.check_call(process)
                    self._on_start(count)
                    for change in watch:
                        forks.check_call(process)
                        self._on_change(change, count)
            except KvError as error:
                if count != self._restart_count:  # `restart` has closed the watch
                    continue
                if process == forks.process() and not self._kv.is_closed:
                    self._on_error(error)
                    self._end.wait(PAUSE_S)


class AsyncBackgroundWatch(_BaseWatch):
    """`BackgroundWatch` for an AsyncClient, in a task."""

    _kv: AsyncClient

    def __init__(self, kv: AsyncClient, copy: WatchCallbacks, **watch: Any) -> None:
        check_client(kv, is_blocking=False)
        super().__init__(copy, watch)
        self._kv = kv
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def _on_fork(self) -> None:
        self._task, self._is_closed = None, False
        self._copy.on_fork()

    def start(self) -> None:
        """Start the task, unless this process has already started it. Raises RuntimeError if the running
        event loop is not the client's."""
        self._notice_fork()
        loop = asyncio.get_running_loop()
        if self._task is None or self._task.get_loop() is not loop:
            self._kv._root._driver.check_loop()
            with unguarded():
                self._task = loop.create_task(self._run(self._process), name="kvstore-following")

    def check(self) -> None:
        """Raise RuntimeError if the watch's event loop has ended, so that the copy gets no more updates.
        Unlike `start`, this starts nothing and may be called from any thread."""
        self._notice_fork()
        task = self._task
        if task is not None and task.get_loop().is_closed() and not (self._is_closed or self._kv.is_closed):
            raise RuntimeError(
                "the event loop that followed the store's changes has ended: "
                "make the AsyncClient and what uses it in each asyncio.run"
            )

    def close(self) -> None:
        self._notice_fork()
        self._is_closed = True
        if self._task is None:
            return
        if self._task.get_loop() is asyncio._get_running_loop():
            self._task.cancel()
        elif not self._task.get_loop().is_closed():
            self._task.get_loop().call_soon_threadsafe(self._task.cancel)

    @property
    def _is_running(self) -> bool:
        return self._task is not None and not self._task.done() and self._task.get_loop().is_running()

    def restart(self) -> None:
        def replace_task() -> None:
            if self._task is not None and not self._is_closed:
                self._task.cancel()
                self._task = None
                self.start()

        if self._task is None or not self._is_running:
            return
        if self._task.get_loop() is asyncio._get_running_loop():
            raise RuntimeError("this would block the event loop: await asyncio.to_thread(cluster.settle)")
        self._restart_count += 1
        self._task.get_loop().call_soon_threadsafe(replace_task)

    def check_loop(self) -> None:
        """Raise RuntimeError if the watch's task runs in another event loop than the caller's, because the
        caller then cannot wait for it."""
        self._notice_fork()
        if self._task is not None and not self._task.done():
            self._kv._root._driver.check_loop()

    async def wait_closed(self) -> None:
        self.check_loop()
        if self._task is not None and not self._task.done():
            await asyncio.wait([self._task])

    async def _run(self, process: int) -> None:
        while process == forks.process() and not self._kv.is_closed:
            count = self._restart_count
            try:
                watch = self._kv.watch(**self._options)
                watch._hold_no_writes()  # The copy does not count on changes before `on_start`.
                async with watch as changes:
                    forks.check_call(process)
                    self._on_start(count)
                    async for change in changes:
                        forks.check_call(process)
                        self._on_change(change, count)
            except KvError as error:
                if process == forks.process() and not self._kv.is_closed:
                    self._on_error(error)
                    await asyncio.sleep(PAUSE_S)


def is_refusal(error: KvError | None) -> bool:
    """Whether the client lacks a token or a grant, in which case waiting does not help."""
    return isinstance(error, Unauthenticated | Denied)


def check_client(kv: object, *, is_blocking: bool) -> None:
    if isinstance(kv, Commands) != is_blocking:
        raise TypeError(
            f"expected {'a Client' if is_blocking else 'an AsyncClient'}, got {type(kv).__name__}: "
            "what takes an AsyncClient has Async in its name"
        )
