"""A *tail* follows keys that share a hash tag, and hands their changes over in whole revisions.

Such keys stay in one shard however often it splits, so a tail's position is simply a revision. A tail buffers
nothing for a slow reader: it leaves the feed, and later reads the same changes again from the change log.
"""

from __future__ import annotations

from bisect import bisect_left
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from kvstore.node.watch.events import Event
from kvstore.node.watch.interests import Interest
from kvstore.node.watch.positions import At, before, revision_of
from kvstore.node.watch.watcher import Subscription

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.node.watch.feed import Feed
    from kvstore.node.watch.hub import Watches

PREV_BYTES_MAX: Final = 16 << 20
"""A revision is handed over whole, so its changes lose their replaced versions beyond this size."""
UNPREPARED_COUNT: Final = 500
"""Further events of a batch are prepared as they arrive, so that handing them over takes little time."""


class Outlet(Protocol):
    """The way to a client."""

    @property
    def is_backed_up(self) -> bool: ...

    def on_drain(self, callback: Callable[[], None]) -> None:
        """Call back once, when the outlet is no longer backed up."""


class Reader(Protocol):
    def wants(self, event: Event) -> bool: ...

    def on_events(self, events: list[Event]) -> None:
        """Receives all wanted changes of one or more revisions."""

    def on_compacted(self, oldest: int) -> None:
        """The tail is closed, because it still needed changes before revision `oldest`."""


class Tail:
    """A `watcher.Listener`. It counts as one of the node's watches until it is closed."""

    def __init__(
        self,
        watches: Watches,
        interest: Interest,
        reader: Reader,
        outlet: Outlet,
        *,
        wants_prev: bool,
        prepare: Callable[[Event], object] | None = None,
    ) -> None:
        self._prepare = prepare
        self.interest = interest
        self.wants_prev = wants_prev
        self.not_live_count = 0
        self.is_closed = False
        self._watches = watches
        self._reader = reader
        self._outlet = outlet
        self._is_paused = False
        self._batch: list[Event] = []
        self._prev_revision = self._prev_bytes = 0
        """The size of the replaced values in the latest revision that had any."""
        self._subscription: Subscription

    def begin(self, revision: int, newest: int) -> None:
        """Begins with the changes of `revision`. The shard must have reached `newest`."""
        self._watches.tails[self] = None
        self._follow(self._watches.prompt_feed(self.interest, newest), before(revision))

    @property
    def feed(self) -> Feed:
        return self._subscription.feed

    def progress(self) -> int | None:
        """Hands over what is due, and returns the revision up to which the reader has everything, and beyond
        which it has nothing. Returns None while the tail is behind its feed or ahead of it."""
        self.flush()
        return self.feed.revision if self._subscription.is_live else None

    def move(self) -> None:
        """Continues in the child, if the shard has split."""
        old = self._subscription
        feed = self._watches.prompt_feed(self.interest, old.feed.revision, old.feed.heard_at)
        if feed is not old.feed:
            old.close()
            self._follow(feed, old.at)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._batch = []
            self._subscription.close()
            del self._watches.tails[self]

    # ---- for the feed ----------------------------------------------------------------------------

    def take(self, event: Event) -> None:
        if self._reader.wants(event):
            self._batch.append(event if event.prev is None else self._bounded(event))
            self._watches.touched[self] = None
            if len(self._batch) > UNPREPARED_COUNT and self._prepare is not None:
                self._prepare(self._batch[-1])

    def _bounded(self, event: Event) -> Event:
        if event.revision != self._prev_revision:
            self._prev_revision, self._prev_bytes = event.revision, 0
        self._prev_bytes += len(event.prev and event.prev.value or b"")
        return event if self._prev_bytes <= PREV_BYTES_MAX else replace(event, prev=None, encoded={})

    def flush(self) -> None:
        batch, self._batch = self._batch, []
        if batch and batch[-1].revision >= (unfinished := revision_of(self._subscription.position)):
            count = bisect_left(batch, unfinished, key=attrgetter("revision"))
            self._batch, batch = batch, batch[:count]
            del self._batch[:count]
            self._watches.holding[self] = None
        if batch and self._outlet.is_backed_up:
            self._pause(batch[0].revision)
        elif batch:
            self._reader.on_events(batch)

    def compacted(self, subscription: Subscription, oldest: int) -> None:
        self.flush()
        if not self.is_closed:
            self._watches.compacted_count += 1
            self.close()
            self._reader.on_compacted(oldest)

    def _follow(self, feed: Feed, at: At) -> None:
        self._subscription = Subscription(self, feed, at)
        if not self._is_paused:
            feed.join(self._subscription)

    def _pause(self, revision: int) -> None:
        self._is_paused = True
        self._batch, self._prev_revision = [], 0
        self._watches.paused_count += 1
        self.feed.leave(self._subscription)
        self._subscription.at = before(revision)
        self._outlet.on_drain(self._resume)

    def _resume(self) -> None:
        self._is_paused = False
        if not self.is_closed:
            self.feed.join(self._subscription)
