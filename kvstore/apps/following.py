"""Watches that go on beside a program, for what it keeps in memory: in a thread, or in a task."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvstore import forks
from kvstore.client import Client
from kvstore.errors import Denied, KvError, Unauthenticated

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Change, Watch

PAUSE_S: Final = 1.0
"""Before a watch that could not begin, or not go on, is begun anew."""

log = logging.getLogger(__name__)


class WatchCallbacks(NamedTuple):
    """How a watch keeps something in memory current."""

    take: Callable[[Change], None]
    forked: Callable[[], None]
    """This is a child process: the copy is as old as the fork, and its locks may be held."""
    cut: Callable[[KvError], None] = lambda error: None
    """The watch could not begin, or not go on. Another one is tried after a pause."""
    begun: Callable[[], None] = lambda: None
    """A watch has begun: no change after that is missed, but any before it may have been."""


class _BaseWatch(forks.PerProcess):
    def __init__(self, copy: WatchCallbacks, watch: dict[str, Any]) -> None:
        super().__init__()
        self._copy = copy
        self._options = watch
        self._is_refused = False

    def _begun(self) -> None:
        self._is_refused = False
        self._copy.begun()

    def _cut(self, error: KvError) -> None:
        if is_refusal(error) and not self._is_refused:
            self._is_refused = True
            log.warning("changes of the keys %r cannot be followed: %s", self._options["prefix"], error)
        self._copy.cut(error)


class BackgroundWatch(_BaseWatch):
    """Hands the changes of `kv.watch(**watch)` to a copy, until it or the client is closed. Call `start`
    before each use of the copy: that is where a forked child notices that it needs a watch of its own."""

    def __init__(self, kv: Client, copy: WatchCallbacks, **watch: Any) -> None:
        check_client(kv, is_blocking=True)
        super().__init__(copy, watch)
        self._kv = kv
        self._reset()

    def _reset(self) -> None:
        self._first = threading.Lock()
        """Taken for good by the caller that starts the thread."""
        self._thread: threading.Thread | None = None
        self._watch: Watch | None = None
        self._end = threading.Event()

    def _on_fork(self) -> None:
        self._reset()
        self._copy.forked()

    def start(self) -> None:
        """Does nothing if it has been started in this process."""
        self._notice_fork()
        if self._thread is None and self._first.acquire(blocking=False):
            thread = threading.Thread(
                target=self._run, args=(self._process,), name="kvstore-following", daemon=True
            )
            try:
                thread.start()
            except RuntimeError:  # no more threads at the moment: the next caller tries again
                self._first.release()
                raise
            self._thread = thread

    def close(self) -> None:
        self._notice_fork()
        self._end.set()
        if self._watch is not None:
            self._watch.close()

    def _run(self, process: int) -> None:
        # As a greenlet, this thread survives a fork.
        while process == forks.process() and not (self._end.is_set() or self._kv.is_closed):
            try:
                self._watch = watch = self._kv.watch(**self._options)
                if self._end.is_set():  # before `close` could see it
                    return
                with watch:
                    forks.check_call(process)
                    self._begun()
                    for change in watch:
                        forks.check_call(process)
                        self._copy.take(change)
            except KvError as error:
                if process == forks.process() and not self._kv.is_closed:
                    self._cut(error)
                    self._end.wait(PAUSE_S)


class AsyncBackgroundWatch(_BaseWatch):
    """The same for an AsyncClient."""

    def __init__(self, kv: AsyncClient, copy: WatchCallbacks, **watch: Any) -> None:
        check_client(kv, is_blocking=False)
        super().__init__(copy, watch)
        self._kv = kv
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    def _on_fork(self) -> None:
        self._task, self._is_closed = None, False
        self._copy.forked()

    def start(self) -> None:
        """Does nothing if it has been started in this process. Raises RuntimeError on another event loop than
        the client's."""
        self._notice_fork()
        loop = asyncio.get_running_loop()
        if self._task is None or self._task.get_loop() is not loop:
            self._kv._driver.check_loop()
            self._task = loop.create_task(self._run(self._process), name="kvstore-following")

    def check(self) -> None:
        """In place of `start` for callers in any thread. Raises RuntimeError if the copy is frozen because
        its event loop has ended."""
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
        if self._task is not None:
            self._task.cancel()

    async def wait_closed(self) -> None:
        if self._task is not None and not self._task.done():
            await asyncio.wait([self._task])

    async def _run(self, process: int) -> None:
        while process == forks.process() and not self._kv.is_closed:
            try:
                async with self._kv.watch(**self._options) as changes:
                    forks.check_call(process)
                    self._begun()
                    async for change in changes:
                        forks.check_call(process)
                        self._copy.take(change)
            except KvError as error:
                if process == forks.process() and not self._kv.is_closed:
                    self._cut(error)
                    await asyncio.sleep(PAUSE_S)


def is_refusal(error: KvError | None) -> bool:
    """Whether the client lacks a token or a grant, so that waiting does not help."""
    return isinstance(error, Unauthenticated | Denied)


def check_client(kv: object, *, is_blocking: bool) -> None:
    if isinstance(kv, Client) != is_blocking:
        raise TypeError(
            f"expected {'a Client' if is_blocking else 'an AsyncClient'}, got {type(kv).__name__}: "
            "what takes an AsyncClient has Async in its name"
        )
