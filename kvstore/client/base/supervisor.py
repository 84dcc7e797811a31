"""Keeps `kv.lead`, `queue.work` and the loop over a queue running through outages, and stops them on request.

Each of them acquires a leadership or an item, runs the user's code while it holds that, and begins again."""

import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final

from kvstore.base.forks import now_s
from kvstore.client.steps import Steps
from kvstore.client.transport.exchange import CLIENT_CLOSED
from kvstore.client.transport.plan import ClientCore
from kvstore.errors import KvError, Locked, LockLost, TxnConflict, is_store_at_fault, is_unwritable

PAUSE_S: Final = 0.5
"""The pause after a failure."""


class Supervisor:
    """Retries through outages. Its methods are generators (`client/steps.py`), so both clients can run
    them."""

    def __init__(
        self, what: str, log: logging.Logger, is_over: Callable[[], bool], pause: Callable[[float], object]
    ) -> None:
        self._what, self._log, self._is_over, self._pause = what, log, is_over, pause

    def win(self, attempt: Callable[[], Any]) -> Steps[Any]:
        """Repeat `attempt` through outages, and return its result. Other errors are raised, and so is any
        error once `is_over`."""
        has_failed = False
        while True:
            try:
                return (yield attempt())
            except KvError as error:
                may_pass = is_store_at_fault(error) or isinstance(error, Locked | LockLost)
                if self._is_over() or not may_pass:
                    raise
                if not has_failed:
                    self._log.warning("%s failed, and goes on: %s", self._what, error)
            has_failed = True
            yield self._pause(PAUSE_S)

    def outlast(self, error: Exception, core: ClientCore) -> Steps[None]:
        """Handle an error of the user's code. After an outage of the cluster of `core`, log it and
        pause, so that the caller can try again. Raise any other error, and every error once `is_over`."""
        if self._is_over() or not is_outage(error) or _is_from_elsewhere(error, core):
            raise error
        self._log.warning("%s begins again, because its job met an outage: %s", self._what, error)
        yield self._pause(PAUSE_S)


def is_outage(error: BaseException | None) -> bool:
    if not isinstance(error, KvError) or isinstance(error, TxnConflict) or _is_from_closed_client(error):
        return False
    if error.fields.get("reason") == "failed-after-commit":  # `transact` has wrapped the real error
        return is_outage(error.__cause__)
    return is_store_at_fault(error)


def _is_from_closed_client(error: KvError) -> bool:
    errors = (each for each in (error, error.__cause__) if isinstance(each, KvError))
    return any(each.fields.get("reason") == CLIENT_CLOSED for each in errors)


def is_excused(error: BaseException | None, core: ClientCore | None = None, depth: int = 8) -> bool:
    """Whether a job has failed only because the cluster of `core` refused to write. The job may have wrapped
    that error up to `depth` times, with `raise ... from` or in a task group."""
    if error is None or not depth:
        return False
    if isinstance(error, BaseExceptionGroup):
        return all(is_excused(each, core, depth - 1) for each in error.exceptions)
    if is_unwritable(error):
        return core is None or not _is_from_elsewhere(error, core)
    return is_excused(error.__cause__, core, depth - 1)


def when_writable(
    attempt: Callable[[], Any], until: float, is_over: Callable[[], bool], pause: Callable[[float], object]
) -> Steps[Any]:
    """Repeat `attempt` while the store refuses to write, at most `until` that time of `now_s`."""
    while True:
        try:
            return (yield attempt())
        except KvError as error:
            if not is_unwritable(error) or is_over() or now_s() + PAUSE_S >= until:
                raise
        yield pause(PAUSE_S)


def _is_from_elsewhere(error: BaseException | None, core: ClientCore) -> bool:
    """Whether the failed call names another cluster: by its id, or else by the nodes that it tried."""
    if not isinstance(error, KvError):
        return False
    if (cluster := error.fields.get("cluster")) and core.visited:
        return cluster not in core.visited
    if not (tried := error.fields.get("tried")):
        return _is_from_elsewhere(error.__cause__, core)
    return {*map(_canonical, core.routes.addresses)}.isdisjoint(_canonical(address) for address, _ in tried)


def _canonical(address: str) -> str:
    return address.lower().replace("localhost:", "127.0.0.1:")


class Stop:
    """A request to stop. It takes no lock, so any thread and any signal handler may set it."""

    def __init__(self) -> None:
        self.is_set = False
        self._callbacks: set[Callable[[], object]] = set()

    def set(self) -> None:
        self.is_set = True
        for callback in self._callbacks.copy():
            callback()

    @contextmanager
    def calling(self, callback: Callable[[], object]) -> Iterator[None]:
        """Call `callback` at least once if the stop is requested before the end of the block."""
        self._callbacks.add(callback)
        try:
            if self.is_set:
                callback()
            yield
        finally:
            self._callbacks.discard(callback)


class _Sigterm:
    """A signal handler. The workers of one event loop share it, because they may end in any order."""

    def __init__(self, previous: Any) -> None:
        self.previous = previous
        self.stops: set[Stop] = set()
        self.pid = os.getpid()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        # A fork in C leaves this handler in the child, which has no workers to stop.
        stops = self.stops.copy() if self.pid == os.getpid() else ()
        for stop in stops:
            stop.set()
        if callable(self.previous):
            self.previous(number, frame)
        elif not stops:
            signal.signal(number, self.previous)
            signal.raise_signal(number)


class _Forking(threading.local):
    """Gives a job's forked child the program's own handler back. A handler in Python cannot run during native
    code, so the child could not be terminated. The signal is blocked until then, because Python forgets one
    that arrives during the fork."""

    mask: set[int | signal.Signals] | None = None

    def before(self) -> None:
        if isinstance(signal.getsignal(signal.SIGTERM), _Sigterm):
            self.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def in_child(self) -> None:
        if isinstance(found := signal.getsignal(signal.SIGTERM), _Sigterm):
            signal.signal(signal.SIGTERM, found.previous)
        self.unblock()

    def unblock(self) -> None:
        if self.mask is not None:
            mask, self.mask = self.mask, None
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)


if hasattr(os, "register_at_fork"):  # Windows does not fork
    _forking = _Forking()
    os.register_at_fork(
        before=_forking.before, after_in_parent=_forking.unblock, after_in_child=_forking.in_child
    )


@contextmanager
def set_at_sigterm(stop: Stop) -> Iterator[None]:
    """Set `stop` on SIGTERM during the block. This does nothing outside the main thread, where Python allows
    no handlers, or if C code has set the handler, which Python could not restore."""
    found = signal.getsignal(signal.SIGTERM)
    if found is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    handler = found if isinstance(found, _Sigterm) and found.pid == os.getpid() else _Sigterm(found)
    handler.stops.add(stop)
    signal.signal(signal.SIGTERM, handler)
    try:
        yield
    finally:
        handler.stops.discard(stop)
        is_installed = signal.getsignal(signal.SIGTERM) is handler
        if is_installed and not handler.stops:
            signal.signal(signal.SIGTERM, handler.previous)
