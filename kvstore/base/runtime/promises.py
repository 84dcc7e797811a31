"""Promises, and a driver for coroutines that await them.

Neither needs an event loop, so request handlers run unchanged on asyncio and in the deterministic simulator.
Resolving a promise resumes the waiting coroutine within the same call: there is no queue, no task and no
scheduler.
"""

from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator
from itertools import islice
from logging import Logger, getLogger
from typing import Any

from kvstore.base.runtime.protocols import Runtime

log = getLogger(__name__)


class Promise[T]:
    """A future value or error. Only the first result counts, so a timeout and an answer may safely race."""

    __slots__ = ("_callbacks", "_value", "error", "is_done")

    def __init__(self) -> None:
        self.is_done = False
        self._value: T | None = None
        self.error: BaseException | None = None
        self._callbacks: list[Callable[[Promise[T]], None]] = []

    def resolve(self, value: T) -> None:
        if self.is_done:
            return
        self.is_done, self._value = True, value
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            callback(self)

    def fail(self, error: BaseException) -> None:
        self.settle(None, error)

    def settle(self, value: T | None, error: BaseException | None) -> None:
        """Resolve or fail. This method fits wherever a `done(value, error)` callback is expected."""
        if self.is_done:
            return
        self.is_done, self._value, self.error = True, value, error
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            callback(self)

    def on_done(self, callback: Callable[[Promise[T]], None]) -> None:
        if self.is_done:
            callback(self)
        else:
            self._callbacks.append(callback)

    def result(self) -> T:
        """Return the value or raise the error. The promise must be done."""
        assert self.is_done, "result of an unresolved promise"
        if self.error is not None:
            raise self.error
        return self._value  # type: ignore[return-value]

    def __await__(self) -> Generator[Promise[T], None, T]:
        if not self.is_done:
            yield self
        if self.error is not None:
            raise self.error
        return self._value  # type: ignore[return-value]


def spawn[T](coroutine: Coroutine[Any, Any, T]) -> Promise[T]:
    """Start a coroutine at once, and resume it whenever the promise that it awaits is done."""
    run = _Run(coroutine)
    run.resume(None)
    return run.outcome


def then[T](
    coroutine: Coroutine[Any, Any, T], done: Callable[[T | None, BaseException | None], None]
) -> None:
    """Run a coroutine for a caller that takes a callback. `done` gets either the result or the error."""
    spawn(coroutine).on_done(lambda outcome: done(None if outcome.error else outcome.result(), outcome.error))


class _Run[T]:
    """Drives one coroutine. This is a class because a closure would have to refer to itself, which would
    leave a reference cycle for the garbage collector on every call."""

    __slots__ = ("_coroutine", "outcome")

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self.outcome: Promise[T] = Promise()

    def resume(self, _settled: Promise[Any] | None) -> None:
        try:
            waiting_for = self._coroutine.send(None)
        except StopIteration as stop:
            self.outcome.resolve(stop.value)
        except Exception as error:  # noqa: BLE001 - passed on through the promise
            log_if_bug(error)
            self.outcome.fail(error)
        else:
            waiting_for.on_done(self.resume)


def log_if_bug(error: BaseException) -> None:
    """Log an exception, unless it is one of the project's own errors or an `OSError`. A promise may never
    pass it on: no caller awaits it, or `gather` has failed already. It is logged only once."""
    is_intended = isinstance(error, OSError) or type(error).__module__.startswith("kvstore.")
    if not is_intended and not vars(error).get("is_logged"):
        vars(error)["is_logged"] = True
        log.error("an unexpected error", exc_info=error)


def prefetched[T](promises: Iterator[Promise[T]]) -> Iterator[Promise[T]]:
    """Yield `promises`, drawing them from the iterator ahead of time in batches of 1, 4, 16, ...

    Drawing a promise starts its work, so each batch runs concurrently. A caller that awaits all of them in
    order needs few round trips, and one that stops early wastes at most four times the work that it used."""
    count = 1
    while batch := list(islice(promises, count)):
        yield from batch
        count *= 4


def sleep(runtime: Runtime, delay_s: float) -> Promise[None]:
    promise: Promise[None] = Promise()
    runtime.call_later(delay_s, promise.resolve, None)
    return promise


def ends_within(runtime: Runtime, promise: Promise[Any], limit_s: float) -> Promise[bool]:
    """Tell whether the promise is settled in time. Its work goes on in either case."""
    has_ended: Promise[bool] = Promise()
    timer = runtime.call_later(max(0.0, limit_s), has_ended.resolve, False)
    has_ended.on_done(lambda _: timer.cancel())
    promise.on_done(lambda _: has_ended.resolve(True))
    return has_ended


def in_thread[T](runtime: Runtime, work: Callable[[], T], *, thread: str) -> Promise[T]:
    promise: Promise[T] = Promise()
    runtime.in_thread(work, promise.settle, thread=thread)
    return promise


def warn_on_error(log: Logger, what: str) -> Callable[[object, BaseException | None], None]:
    """Return a `done` callback for work that may fail without harm. It logs `what` and the error."""

    def done(_result: object, error: BaseException | None) -> None:
        if error is not None:
            log.warning("%s: %s", what, error)

    return done


def gather[T](promises: Iterable[Promise[T]]) -> Promise[list[T]]:
    """A promise of all values in order. It fails as soon as one of the promises fails."""
    waiting = list(promises)
    outcome: Promise[list[T]] = Promise()
    open_count = len(waiting)

    def settled(promise: Promise[T]) -> None:
        nonlocal open_count
        open_count -= 1
        if promise.error is not None:
            outcome.fail(promise.error)
        elif open_count == 0 and not outcome.is_done:
            outcome.resolve([each.result() for each in waiting])

    if not waiting:
        outcome.resolve([])
    for promise in waiting:
        promise.on_done(settled)
    return outcome


async def settled[T](promises: Iterable[Promise[T]]) -> list[T | Exception]:
    """Wait for all promises, even if some fail, and return the value or the error of each in order."""
    outcomes: list[T | Exception] = []
    for promise in list(promises):
        try:
            outcomes.append(await promise)
        except Exception as error:  # noqa: BLE001 - returned to the caller
            outcomes.append(error)
    return outcomes
