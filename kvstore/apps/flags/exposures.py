"""Passes exposures (a user was given a variant) to the application's `on_exposure` callback. Exceptions from
the callback are logged, not raised."""

import asyncio
import inspect
import logging
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from types import CoroutineType
from typing import Any, Final, NamedTuple

from kvstore.base.interruptions import raise_if_from_signal
from kvstore.client import arguments
from kvstore.client.guard import unguarded
from kvstore.errors import InvalidArgument
from kvstore.rules.experiments.experiment import Variant

REPORTED_MAX: Final = 100_000
"""How many exposures `exposure_once` remembers. Beyond that, the least recently seen is forgotten."""
EXPOSURES_MAX: Final = 10_000
"""The maximum number of running calls of an `async def` on_exposure. Further exposures are logged as lost."""
EXPOSURES_S_MAX: Final = 5.0
"""How long the end of an `async with` block waits for running calls of on_exposure."""

_ADVICE: Final = "use AsyncExperiments, or a plain `def`"

log = logging.getLogger("kvstore.apps.experiments")


class Exposure(NamedTuple):
    """The event that a user was given a variant of an experiment."""

    experiment: str
    user: str
    variant: Variant


type OnExposure = Callable[[Exposure], object]


class Reporter:
    """Calls `on_exposure` from any thread. It takes no lock, so a fork cannot leave one held."""

    def __init__(self, on_exposure: OnExposure | None, is_once: bool, *, is_async: bool) -> None:
        if on_exposure is not None and not callable(on_exposure):
            raise TypeError(f"on_exposure must be a function, not {type(on_exposure).__name__}")
        if inspect.iscoroutinefunction(on_exposure) and not is_async:
            raise TypeError(f"on_exposure is an `async def`, which is not awaited here: {_ADVICE}")
        if is_once and on_exposure is None:
            raise InvalidArgument("exposure_once has no effect without on_exposure")
        self.on_exposure, self._is_once = on_exposure, is_once
        self._reported = OrderedDict[int, object]()
        """The hashes of the reported exposures. Hashing keeps the entries small, however long a user name
        is."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._running = set[Future[Any]]()

    def use_running_loop(self) -> None:
        """From now on, an `async def` on_exposure runs as a task of this event loop."""
        if self._loop is not asyncio.get_running_loop():
            self._loop, self._running = asyncio.get_running_loop(), set()

    async def wait_for_tasks(self) -> None:
        if self._running:
            await asyncio.wait([*map(asyncio.wrap_future, list(self._running))], timeout=EXPOSURES_S_MAX)

    def report(self, exposure: Exposure, revision: int) -> None:
        assert self.on_exposure is not None
        key = hash((exposure.experiment, exposure.user, revision))
        if self._is_once and not self._is_first(key):
            return
        try:
            with unguarded():
                result = self.on_exposure(exposure)
        except Exception as error:  # noqa: BLE001 - the caller's code may raise anything
            raise_if_from_signal(error)
            self._on_failed(key, error)
            return
        if self._loop is None:
            arguments.synchronous(result, "on_exposure", _ADVICE)
        elif isinstance(result, CoroutineType):
            self._start(key, result, self._loop)

    def _is_first(self, key: int) -> bool:
        # `setdefault` is atomic, so only one of several threads finds its own mark.
        mark = object()
        is_first = self._reported.setdefault(key, mark) is mark
        with suppress(KeyError):  # another thread has removed the entry
            if not is_first:
                self._reported.move_to_end(key)
            elif len(self._reported) > REPORTED_MAX:
                self._reported.popitem(last=False)
        return is_first

    def _start(self, key: int, call: CoroutineType[Any, Any, Any], loop: asyncio.AbstractEventLoop) -> None:
        """Start the coroutine from any thread, because web frameworks run plain `def` handlers in threads."""
        if len(self._running) >= EXPOSURES_MAX:
            call.close()
            self._reported.pop(key, None)
            log.warning("an exposure is lost: %d calls of on_exposure have not ended yet", EXPOSURES_MAX)
            return
        with unguarded():
            running = asyncio.run_coroutine_threadsafe(call, loop)
        self._running.add(running)
        running.add_done_callback(partial(self._on_ended, key))

    def _on_ended(self, key: int, running: Future[Any]) -> None:
        self._running.discard(running)
        if running.cancelled():
            log.warning("an exposure may be lost: its call of on_exposure was cancelled")
        elif (error := running.exception()) is not None:
            self._on_failed(key, error)

    def _on_failed(self, key: int, error: BaseException) -> None:
        """Log the error and forget the exposure, so that `exposure_once` reports it again next time."""
        self._reported.pop(key, None)
        log.error("on_exposure has failed", exc_info=error)
