"""The state of a watch, shared by `Client` and `AsyncClient`.

The watch's logic is a *plan* (`watching.py`): a generator that yields I/O requests, called effects. The
subclasses perform those effects.
"""

from __future__ import annotations  # noqa: TID253 - signatures name types that are not imported

from collections import deque
from typing import TYPE_CHECKING, Protocol

from kvstore.client.base.driver import BaseDriver, OneReader
from kvstore.client.changes import Change, Progress, Resynced
from kvstore.client.transport.exchange import Event, Open, Receive, Send, Sleep
from kvstore.client.transport.routes import Routes
from kvstore.client.watching import Emit, Watched, WatchOptions, WatchPlan, follow, optional_seconds

if TYPE_CHECKING:
    from kvstore.client.arguments import Duration
    from kvstore.client.namespace import Namespace


class _Closable(Protocol):
    def close(self) -> None: ...


type Effect = Send | Sleep | Open | Receive | Emit


class BaseWatch[Stream: _Closable]:
    _namespace: Namespace | None = None
    _stream: Stream | None = None  # `__del__` also runs if `__init__` has failed

    def __init__(
        self,
        driver: BaseDriver,
        what: Watched,
        terms: WatchOptions,
        *,
        timeout: Duration | None,
        has_progress: bool,
    ) -> None:
        self._driver = driver
        self._what, self._options = what, terms
        self._idle_s = optional_seconds(timeout)
        """Iteration ends after this long without a change. None: never."""
        self._has_progress = has_progress
        self._plan: WatchPlan | None = None
        self._effect: Effect | None = None
        """The effect that the plan is waiting for."""
        self._until = 0.0
        """The time at which that effect times out, if it is a Receive or a Sleep."""
        self._ready: deque[Change] = deque()
        self._emitted_pos: str | None = None
        """The position of the last change that entered `_ready`. A new plan goes on from there."""
        self._routes: Routes | None = None
        """Those of the cluster to which that position belongs."""
        self._is_begun = False
        self._reader = OneReader()
        self.pos: str | None = terms.from_pos
        """The position of the last change that was yielded. Pass it as `from_` to resume in another watch.
        None until the watch has started, unless `from_` was given."""

    def __del__(self) -> None:
        self._close_stream()

    def _start(self) -> None:
        """Begin the watch, so that it misses no change that the caller makes from now on."""
        raise NotImplementedError

    def _step(self, happened: Event | None) -> None:
        """Pass the outcome of the last effect to the plan (None starts it), and note its next effect."""
        if self._plan is None:
            core, options = self._driver.core, self._options
            if self._emitted_pos is not None:
                options = options._replace(
                    from_pos=self._emitted_pos, has_snapshot=False, begun_in=self._routes
                )
            self._plan = follow(core, self._what, options, self._driver.event())
        effect = self._effect = next(self._plan) if happened is None else self._plan.send(happened)
        if isinstance(effect, Receive | Sleep):
            seconds = effect.timeout_s if isinstance(effect, Receive) else effect.seconds
            self._until = self._driver.event().now + seconds
        elif isinstance(effect, Emit):
            if self._routes is None or isinstance(effect.changes[0], Resynced):
                self._routes = self._driver.core.routes
            self._emitted_pos = effect.changes[-1].pos
            self._ready.extend(effect.changes)

    def _drop_progress(self) -> None:
        """Remove the Progress changes at the front of the queue, and update `pos` from them. If the caller
        asked for Progress changes, the first one stays in the queue."""
        while self._ready and isinstance(self._ready[0], Progress):
            self._is_begun = True
            self.pos = self._ready[0].pos
            if self._has_progress:
                return
            self._ready.popleft()

    def _pop_change(self) -> Change:
        change = self._ready[0]
        shown = change if self._namespace is None else self._namespace.shown(change)
        self.pos = change.pos
        del self._ready[0]  # last, so that an interruption loses no change
        return shown

    def _close_stream(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()
