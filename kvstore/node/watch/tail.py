"""A *tail* follows keys that share a hash tag, and tells its reader where each run of whole revisions ends.

Such keys stay in one shard however often it splits, so a tail has a single position. A tail buffers nothing
for a slow reader: it leaves the feed, and later reads the same changes again from the change log.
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
"""A reader keeps a whole revision in memory. So once a revision's previous values exceed this size, its
further changes come without them."""
_REVISION: Final = attrgetter("revision")


class Outlet(Protocol):
    """The way to a client."""

    @property
    def is_backed_up(self) -> bool: ...

    def on_drain(self, callback: Callable[[], None]) -> None:
        """Call back once, when the outlet is no longer backed up."""


class Reader(Protocol):
    def wants(self, event: Event) -> bool: ...

    def on_events(self, events: list[Event], is_complete: bool) -> None:
        """Receives the next wanted changes. Unless `is_complete`, they are a part of one large revision, and
        a later call completes it, perhaps with no further change."""

    def on_compacted(self, oldest: int) -> None:
        """The tail is closed, because it still needed changes before revision `oldest`."""


class Tail:
    """A `watcher.Listener`. It counts as one of the node's watches until it is closed."""

    def __init__(
        self, watches: Watches, interest: Interest, reader: Reader, outlet: Outlet, *, wants_prev: bool
    ) -> None:
        self.interest = interest
        self.wants_prev = wants_prev
        self.not_live_count = 0
        self.is_closed = False
        self._watches = watches
        self._reader = reader
        self._outlet = outlet
        self._is_paused = False
        self._batch: list[Event] = []
        self._inside: At | None = None
        """While the reader has only a part of a revision, the position after that part."""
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
            self._batch, self._inside = [], None
            self._subscription.close()
            del self._watches.tails[self]
            self._watches.holders.discard(self)

    # ---- for the feed ----------------------------------------------------------------------------

    def take(self, event: Event) -> None:
        if self._reader.wants(event):
            self._batch.append(event)
            self._watches.touched[self] = None

    def flush(self) -> None:
        if self._batch or self._inside is not None:
            self._hand_over(self._subscription.position)

    def _hand_over(self, position: At) -> None:
        """Gives the collected changes to the reader. The tail must have collected every wanted change before
        `position`."""
        batch, self._batch = self._batch, []
        unfinished = revision_of(position)
        count = bisect_left(batch, unfinished, key=_REVISION)
        completes = count > 0 or (self._inside is not None and revision_of(self._inside) < unfinished)
        if (batch or completes) and self._outlet.is_backed_up:
            self._pause(self._inside or before(batch[0].revision))
        else:
            batch = [each if each.prev is None else self._bounded(each) for each in batch]
            is_inside = count < len(batch) or not completes
            self._inside = position if is_inside else None
            if completes:
                self._reader.on_events(batch[:count], True)
            if count < len(batch) and not self.is_closed:
                self._reader.on_events(batch[count:], False)
        if self._inside is not None:
            self._watches.holding[self] = None

    def _bounded(self, event: Event) -> Event:
        if event.revision != self._prev_revision:
            self._prev_revision, self._prev_bytes = event.revision, 0
        self._prev_bytes += len(event.prev and event.prev.value or b"")
        # `replace` makes a shallow copy, so both events share the cache `encoded`.
        return event if self._prev_bytes <= PREV_BYTES_MAX else replace(event, prev=None)

    def compacted(self, subscription: Subscription, oldest: int) -> None:
        if self._batch:
            # The cursor has jumped over compacted changes, so its position does not prove that the collected
            # revisions are complete. Use the subscription's own position instead.
            self._hand_over(self._subscription.at)
        if not self.is_closed:
            self._watches.compacted_count += 1
            self.close()
            self._reader.on_compacted(oldest)

    def _follow(self, feed: Feed, at: At) -> None:
        self._subscription = Subscription(self, feed, at)
        if not self._is_paused:
            feed.join(self._subscription)

    def _pause(self, resume_at: At) -> None:
        self._is_paused = True
        self._watches.paused_count += 1
        self.feed.leave(self._subscription)
        self._subscription.at = resume_at
        self._outlet.on_drain(self._resume)

    def _resume(self) -> None:
        self._is_paused = False
        if not self.is_closed:
            self.feed.join(self._subscription)
