"""Experiments of the cluster, evaluated in this process."""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import threading
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future
from contextlib import suppress
from copy import copy
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

from kvstore.apps.document_copy import DocumentCopy
from kvstore.apps.following import AsyncBackgroundWatch, BackgroundWatch, WatchCallbacks, is_refusal
from kvstore.client import Resynced, arguments
from kvstore.errors import InvalidArgument, KvError, Unavailable
from kvstore.experiments.document import parse_definition
from kvstore.experiments.experiment import UNKNOWN, Experiment, Variant
from kvstore.reserved import EXPERIMENTS

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Change, Client
    from kvstore.client.arguments import Duration

E = TypeVar("E", threading.Event, asyncio.Event)

FIRST_S: Final = 5.0
"""How long the first call waits for the experiments."""
EXPOSURES_MAX: Final = 10_000
"""The maximum number of running calls of an `async def` on_exposure. Further exposures are logged as lost."""
EXPOSURES_S_MAX: Final = 5.0
"""How long the end of an `async with` block waits for running calls of on_exposure."""

log = logging.getLogger(__name__)


class Exposure(NamedTuple):
    """The event that a user was given a variant of an experiment."""

    experiment: str
    user: str
    variant: Variant


OnExposure = Callable[[Exposure], object]


class _Copy(Generic[E]):
    """The local copy of the cluster's experiments, and the state of its watch."""

    def __init__(self, on_exposure: OnExposure | None, new_event: Callable[[], E]) -> None:
        self.is_current = False
        """True once this process has read the experiments, or has fallen back to its parent's copy."""
        self._new_event: Callable[[], E] = new_event
        self.answered: E = new_event()
        """Set when the store has sent the experiments, or has denied access to them."""
        self._error: KvError | None = None
        self._on_exposure = on_exposure
        self.experiments = DocumentCopy(EXPERIMENTS, _parse, keeps_last_readable=True)
        self.callbacks = WatchCallbacks(self.on_change, self.on_fork, self.on_error)

    def on_error(self, error: KvError) -> None:
        self._error = error
        if is_refusal(error):
            self.answered.set()
        else:
            self.answered.clear()

    def on_fork(self) -> None:
        self.is_current, self.answered, self._error = False, self._new_event(), None

    def check_read(self) -> None:
        """Raise the reason if the experiments are still unknown. Call this after waiting for `answered`."""
        error = self._error
        if self.is_current:
            return
        if error is not None and is_refusal(error):
            raise copy(error)
        cause = "" if error is None else f": {error}"
        raise Unavailable(f"the experiments could not be read in time{cause}")

    def on_change(self, change: Change) -> None:
        self.experiments.apply(change)
        if isinstance(change, Resynced):
            self.is_current = True
            self.answered.set()

    def assign(self, name: str, user: str, attributes: Mapping[str, Any]) -> Variant:
        if not isinstance(user, str):
            raise TypeError(f"user must be text, not {type(user).__name__}")
        if not user:
            raise InvalidArgument("user must not be empty: all without a name would get the same variant")
        experiment = self.experiments.documents.get(name)
        if experiment is None:
            return UNKNOWN
        variant = experiment.assign(user, attributes)
        if self._on_exposure is not None and variant.is_exposed:
            self._on_exposure(Exposure(name, user, _private_copy(variant)))
        return _private_copy(variant)


def _private_copy(variant: Variant) -> Variant:
    """Return the variant with a copy of its value, so that the receiver may modify it."""
    if isinstance(variant.value, dict | list):
        return Variant(variant.name, _deep_copy(variant.value), variant.reason)
    return variant


def _deep_copy(value: Any) -> Any:
    if type(value) is dict:
        return {name: _deep_copy(each) for name, each in value.items()}
    return [_deep_copy(each) for each in value] if type(value) is list else value


def _parse(name: str, value: bytes, revision: int) -> Experiment | None:
    try:
        return Experiment(name, parse_definition(json.loads(value)))
    except (ValueError, RecursionError, InvalidArgument) as error:
        log.warning("experiment %s cannot be read: %s", name, error)
        return None


class Experiments:
    """Assigns variants to users, without a request to the cluster. It is thread-safe.

        experiments = Experiments(kv, on_exposure=track)
        experiments.variant("button", user="ann", country="de").name

    A watch keeps the experiments up to date; while it is disconnected, the last known state applies.
    `on_exposure` is called with an `Exposure` each time that a participating user is given a variant."""

    def __init__(self, kv: Client, *, on_exposure: OnExposure | None = None) -> None:
        advice = "use AsyncExperiments, or a plain `def`"
        if inspect.iscoroutinefunction(on_exposure):
            raise TypeError(f"on_exposure is an `async def`, which is not awaited here: {advice}")

        def expose(exposure: Exposure) -> None:
            assert on_exposure is not None
            arguments.synchronous(on_exposure(exposure), "on_exposure", advice)

        self._copy = _Copy(None if on_exposure is None else expose, lambda: threading.Event())
        self._following = BackgroundWatch(kv, self._copy.callbacks, prefix=EXPERIMENTS, snapshot=True)

    def __enter__(self) -> Experiments:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the watch. Closing the client also stops it."""
        self._following.close()

    def ready(self, timeout: Duration = FIRST_S) -> None:
        """Wait until all experiments have been read. The first `variant` call of each process also waits.

        Raises:
            Unavailable: the store did not answer in time.
            Unauthenticated, Denied: the client has no token, or no grant to read `_experiments/`."""
        self._following.start()
        limit_s = arguments.seconds(timeout, "timeout", may_be_zero=True)
        if not self._copy.is_current:
            self._copy.answered.wait(limit_s)
            self._copy.check_read()

    def variant(self, experiment: str, /, user: str, **attributes: Any) -> Variant:
        """Return the user's variant of the experiment. The same `user` always gets the same variant."""
        self._following.start()
        if not self._copy.is_current:
            self._read_first()
        return self._copy.assign(experiment, user, attributes)

    def _read_first(self) -> None:
        try:
            self.ready(FIRST_S)
        except Unavailable as error:
            if not self._copy.experiments.was_read:
                raise
            # An outage: the parent process also continues with the experiments that it has.
            log.warning("%s, so those from before the fork stay in force until the store answers", error)
            self._copy.is_current = True


class AsyncExperiments:
    """`Experiments` for an AsyncClient. `variant` is not awaited, so the experiments must be read first:

        async with AsyncExperiments(kv) as experiments:
            experiments.variant("button", user="ann").name

    An `async def` on_exposure runs as a task of the client's event loop."""

    def __init__(self, kv: AsyncClient, *, on_exposure: OnExposure | None = None) -> None:
        self._on_exposure = on_exposure
        self._copy = _Copy(None if on_exposure is None else self._expose, asyncio.Event)
        self._following = AsyncBackgroundWatch(kv, self._copy.callbacks, prefix=EXPERIMENTS, snapshot=True)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._exposing = set[Future[Any]]()

    async def __aenter__(self) -> AsyncExperiments:
        try:
            await self.ready()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.close()
        if self._exposing:
            await asyncio.wait([*map(asyncio.wrap_future, list(self._exposing))], timeout=EXPOSURES_S_MAX)

    def close(self) -> None:
        """Stop the watch. Closing the client also stops it."""
        self._following.close()

    async def ready(self, timeout: Duration = FIRST_S) -> None:  # noqa: ASYNC109 - like every call of a client
        """Wait until all experiments have been read. Call it in each process. Raises like
        `Experiments.ready`."""
        self._following.start()
        if self._loop is not asyncio.get_running_loop():
            self._loop, self._exposing = asyncio.get_running_loop(), set()
        limit_s = arguments.seconds(timeout, "timeout", may_be_zero=True)
        if not self._copy.is_current:
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    await self._copy.answered.wait()
            self._copy.check_read()

    def variant(self, experiment: str, /, user: str, **attributes: Any) -> Variant:
        """Return the user's variant of the experiment. Raises Unavailable before `ready`, and RuntimeError if
        the event loop has ended while this object and its client are still open."""
        self._following.check()
        if not self._copy.is_current:
            raise Unavailable("the experiments have not been read in this process: `await ready()` first")
        return self._copy.assign(experiment, user, attributes)

    def _expose(self, exposure: Exposure) -> None:
        assert self._on_exposure is not None
        result = self._on_exposure(exposure)
        if isinstance(result, CoroutineType):
            self._run(result)

    def _run(self, exposing: Coroutine[Any, Any, Any]) -> None:
        """Start the coroutine from any thread, because web frameworks run plain `def` handlers in threads."""
        assert self._loop is not None, "`ready` has run"
        if len(self._exposing) >= EXPOSURES_MAX:
            exposing.close()
            log.warning("an exposure is lost: %d calls of on_exposure have not ended yet", EXPOSURES_MAX)
            return
        running = asyncio.run_coroutine_threadsafe(exposing, self._loop)
        self._exposing.add(running)
        running.add_done_callback(self._on_exposed)

    def _on_exposed(self, running: Future[Any]) -> None:
        self._exposing.discard(running)
        if running.cancelled():
            log.warning("an exposure may be lost: its call of on_exposure was cancelled")
        elif running.exception() is not None:
            log.error("on_exposure has failed", exc_info=running.exception())
