"""A *tail* follows keys that share a hash tag, and tells its reader where each run of whole revisions ends.

Such keys stay in one shard however often it splits, so a tail has a single position. If its client is slow,
a tail leaves the feed, and later reads the changes that it has missed from the change log.
"""

from bisect import bisect_left
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from kvstore.node.watch.events import Event, Events
from kvstore.node.watch.interests import Interest
from kvstore.node.watch.outlets import Outlet
from kvstore.node.watch.positions import At, before, revision_of
from kvstore.node.watch.watcher import Subscription

if TYPE_CHECKING:
    from collections.abc import Hashable

    from kvstore.node.watch.feed import Feed
    from kvstore.node.watch.hub import Watches

PREV_BYTES_MAX: Final = 16 << 20
"""A reader keeps a whole revision in memory. So once a revision's previous values exceed this size, its
further changes come without them."""
_REVISION: Final = attrgetter("revision")


class Reader(Protocol):
    selection: Hashable
    """Equal for readers that want the same events."""

    def wants(self, event: Event) -> bool: ...

    def on_events(self, events: Events, is_complete: bool) -> None:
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
        self._inside: int | None = None
        """The revision of which the reader has only a part."""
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
        """Returns the revision up to which the reader has everything, and beyond which it has nothing.
        Returns None while the tail is behind its feed or ahead of it."""
        return revision_of(self._subscription.position) - 1 if self._subscription.is_live else None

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
            self._subscription.close()
            del self._watches.tails[self]
            self._watches.holders.discard(self)

    # ---- for the feed ----------------------------------------------------------------------------

    def on_due(self, subscription: Subscription) -> None:
        start = subscription.position
        events = subscription.feed.take(subscription)
        wanted = events.shared(("wanted", self._reader.selection), Events, filter(self._reader.wants, events))
        if wanted or self._inside is not None:
            if self._outlet.is_backed_up:
                self._pause(before(wanted[0].revision) if self._inside is None else start, wanted)
            else:
                self._hand_over(wanted)

    def _hand_over(self, events: Events) -> None:
        """`events` must be all wanted changes before the subscription's position that the reader lacks."""
        subscription = self._subscription
        unfinished = revision_of(subscription.position)
        if self._inside is None:
            self._prev_revision = self._prev_bytes = 0
        name = "split", unfinished, self._prev_revision, self._prev_bytes
        whole, part, self._prev_revision, self._prev_bytes = events.shared(
            name, self._split, events, unfinished
        )
        completes = bool(whole) or (self._inside is not None and self._inside < unfinished)
        if part or not completes:
            self._inside, subscription.feed.holding[subscription] = unfinished, None
        else:
            self._inside = None
            subscription.feed.holding.pop(subscription, None)
        if completes:
            self._reader.on_events(whole, True)
        if part and not self.is_closed:
            self._reader.on_events(part, False)

    def _split(self, events: Events, unfinished: int) -> tuple[Events, Events, int, int]:
        bounded = [each if each.prev is None else self._bounded(each) for each in events]
        count = bisect_left(bounded, unfinished, key=_REVISION)
        return Events(bounded[:count]), Events(bounded[count:]), self._prev_revision, self._prev_bytes

    def _bounded(self, event: Event) -> Event:
        if event.revision != self._prev_revision:
            self._prev_revision, self._prev_bytes = event.revision, 0
        self._prev_bytes += len(event.prev and event.prev.value or b"")
        # `replace` makes a shallow copy, so both events share the cache `encoded`.
        return event if self._prev_bytes <= PREV_BYTES_MAX else replace(event, prev=None)

    def compacted(self, subscription: Subscription, oldest: int) -> None:
        self._watches.compacted_count += 1
        self.close()
        self._reader.on_compacted(oldest)

    def _follow(self, feed: Feed, at: At) -> None:
        self._subscription = Subscription(self, feed, at)
        if self._inside is not None:
            feed.holding[self._subscription] = None
        if not self._is_paused:
            feed.join(self._subscription)

    def _pause(self, resume_at: At, unsent: Events) -> None:
        self._is_paused = True
        self._watches.paused_count += 1
        self.feed.leave(self._subscription)
        end, self._subscription.at = self._subscription.at, resume_at
        outlets = self._watches.outlets
        outlets.wait(self._outlet, partial(self._send_kept, outlets.keep(unsent), end))

    def _send_kept(self, ticket: object, end: At) -> None:
        outlets = self._watches.outlets
        if not self.is_closed and ticket in outlets.kept:
            self._subscription.at = end
            self._hand_over(outlets.kept[ticket])
        # Queue again, so that the outlet's tails return together and share their next read.
        outlets.wait(self._outlet, self._resume)

    def _resume(self) -> None:
        self._is_paused = False
        if not self.is_closed:
            self.feed.join(self._subscription)
