"""Queues the tails whose client reads too slowly. Thousands may share one *outlet*, a stream to a client."""

from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from kvstore.base.runtime.turns import Backlog
from kvstore.node.watch.events import Events, bytes_of

KEPT_BYTES_MAX: Final = 16 << 20
"""The events that a node keeps for waiting tails. Older ones are read again from the change log."""
_EVENT_BYTES: Final = 500
"""The approximate memory of an event, besides its key and values."""


class Outlet(Protocol):
    @property
    def is_backed_up(self) -> bool: ...

    def on_drain(self, callback: Callable[[], None]) -> None:
        """Call back once, when the outlet is no longer backed up."""


class Outlets:
    def __init__(self, backlog: Backlog, on_resumed: Callable[[], None]) -> None:
        """`on_resumed` is called when the last tail of an outlet has stopped waiting."""
        self._on_resumed = on_resumed
        self._backlog = backlog
        self._waiting: dict[Outlet, deque[Callable[[], None]]] = {}
        self.kept: OrderedDict[object, Events] = OrderedDict()
        self._kept_bytes = 0

    def keep(self, events: Events) -> object:
        """Return the key under which `kept` has the events for a while. Call `wait` next."""
        ticket = events.shared("ticket", object)
        if ticket not in self.kept:
            self.kept[ticket] = events
            self._kept_bytes += bytes_of(events, _EVENT_BYTES)
            # One large revision may stay, or each tail of a stream would read it again.
            while self._kept_bytes > KEPT_BYTES_MAX and len(self.kept) > 1:
                self._kept_bytes -= bytes_of(self.kept.popitem(last=False)[1], _EVENT_BYTES)
        return ticket

    def wait(self, outlet: Outlet, callback: Callable[[], None]) -> None:
        """Call back when the outlet has room, after its earlier callbacks."""
        if outlet in self._waiting:
            self._waiting[outlet].append(callback)
        else:
            self._waiting[outlet] = deque([callback])
            self._await_drain(outlet)

    def _await_drain(self, outlet: Outlet) -> None:
        outlet.on_drain(partial(self._backlog.run, partial(self._serve_next, outlet)))

    def _serve_next(self, outlet: Outlet) -> bool:
        waiting = self._waiting[outlet]
        if outlet.is_backed_up:
            self._await_drain(outlet)
            return False
        waiting.popleft()()
        if not waiting:
            del self._waiting[outlet]
            self._on_resumed()
        if not self._waiting:
            self.kept.clear()
            self._kept_bytes = 0
        return bool(waiting)
