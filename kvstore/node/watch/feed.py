"""A *feed* reads one shard's change log on behalf of all watches on this node.

A *subscription* is one watch's position in that log. Two cursors move through the log. The live cursor is at
the end and delivers new changes to the subscriptions that are up to date. The replay cursor starts at the
subscription furthest behind, serves the others on its way, and hands them all over when it reaches the live
cursor. So many subscriptions share each read of the log. Each subscription tracks its own position, so it
never receives a change twice.

A node with a replica of the shard reads it after each apply. Other nodes long-poll a node that has one.

A cursor moves a page at a time. The subscriptions that match a page are then *due*: they stay at its start
until they have taken their events, which they do in slices. The cursor reads on when none is due.
"""

from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.errors import Compacted
from kvstore.node.watch.events import Event, Events
from kvstore.node.watch.interests import Interests, Topic
from kvstore.node.watch.positions import At, before, ordinal_of, revision_of
from kvstore.node.watch.source import Arrived, ChangeSource
from kvstore.node.watch.watcher import Subscription
from kvstore.store.kv.changes import LIMIT_MAX, ChangeOptions
from kvstore.store.kv.queries import ChangePage, ChangeRow
from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.node.watch.hub import Watches

SLICE_CHANGES: Final = 250
SLICE_BYTES: Final = 256 << 10
"""Size limits of one read. They also bound how far a watch can overfill its stream's buffer."""
SLOW_S: Final = 0.02
READS_MAX: Final = 16
"""If a delivery takes over `SLOW_S`, the next page is made of up to this many longer reads, within `SLOW_S`.
Otherwise a feed with many watches could not keep up with the log."""
RETRY_S: Final = 0.2
SETTLED_S: Final = 1.0
"""A long poll skips the changes of other keys only if `Feed.hurry` has not been called for this long. That
cancels such a poll, and the other node keeps a cancelled poll until its time is over."""


@dataclass(slots=True, eq=False)
class LogCursor:
    """A position in the change log, with the subscriptions that follow it. It is between two revisions,
    except while a large one is read in parts."""

    at: At
    interests: Interests = field(default_factory=Interests)
    asked: ChangeOptions | None = None
    """The options of the read in progress, or None if there is none."""
    is_delivering: bool = False
    page: dict[Topic, Events] = field(default_factory=dict)
    lines: defaultdict[Hashable, dict[Event, bytes]] = field(default_factory=lambda: defaultdict(dict))
    """The encoded lines of the page's events, which watches share. The outer key is everything besides the
    event that a line depends on, such as the encoding and the position. The lines are dropped with the
    page."""
    page_start: At = 0
    due: dict[Subscription, None] = field(default_factory=dict)
    was_slow: bool = False

    @property
    def is_idle(self) -> bool:
        return self.asked is None and not self.is_delivering

    def options(self) -> ChangeOptions:
        limit = LIMIT_MAX if self.was_slow else SLICE_CHANGES
        return {"limit": limit, "bytes": SLICE_BYTES, **self.interests.options()}


class Feed:
    """One shard's cursors. A feed is created for its first subscription and dropped after the last."""

    def __init__(self, shard: ShardId, at: At, source: ChangeSource, watches: Watches) -> None:
        self.shard = shard
        self.live = LogCursor(at)
        self.replay: LogCursor | None = None
        self.is_closed = False
        self._source = source
        self._watches = watches
        self._ahead: dict[Subscription, None] = {}
        """Subscriptions that are ahead of the live cursor, because their position came from a node that had
        applied more. They receive nothing until the cursor reaches them."""
        self._behind: dict[Subscription, None] = {}
        """Subscriptions that wait for the next replay."""
        self.holding: dict[Subscription, None] = {}
        """Subscriptions whose reader has only a part of a revision. Any page may complete it."""
        self._is_waking = False
        self._hurried_at = 0.0
        self.user_count = 0
        """The number of open subscriptions, including paused ones."""
        self.background_count = 0
        """How many of the open subscriptions are internal ones that tolerate a delay (`Watches.follow`)."""

    @property
    def revision(self) -> int:
        """The newest revision that the live cursor has passed."""
        return revision_of(self.live.at) - 1

    @property
    def behind_count(self) -> int:
        return len(self._behind) + (0 if self.replay is None else len(self.replay.interests))

    @property
    def lag(self) -> int:
        """The number of revisions that the local replica has applied but this feed has not delivered."""
        newest = self._source.newest()
        return 0 if newest is None else max(0, newest + 1 - revision_of(self.live.at))

    @property
    def is_fresh(self) -> bool:
        """Whether this node has recently heard from the shard, so that the feed is not far behind."""
        return self._source.is_fresh

    @property
    def heard_at(self) -> float:
        return self._source.heard_at

    def close(self) -> None:
        self.is_closed = True
        self._source.close()

    # ---- subscriptions ---------------------------------------------------------------------------

    def join(self, subscription: Subscription) -> None:
        if subscription.at >= self.live.at:
            subscription.follow(self.live)
            if subscription.at == self.live.at:
                subscription.become_live()
            else:
                self._ahead[subscription] = None
            self.hurry()
        elif self.replay is not None and subscription.at >= self.replay.at:
            subscription.follow(self.replay)
        else:
            self._behind[subscription] = None
            self._watches.want_replay(self)

    def leave(self, subscription: Subscription) -> None:
        subscription.unfollow()
        self._ahead.pop(subscription, None)
        self._behind.pop(subscription, None)

    # ---- the live cursor -------------------------------------------------------------------------

    def wake(self) -> None:
        """Schedule a read, because new changes may have been applied."""
        if not self._is_waking and not self.is_closed:
            self._is_waking = True
            self._watches.runtime.call_soon(self._run)

    def hurry(self) -> None:
        """Make the live cursor pass the changes of other keys too, which a long poll may be skipping."""
        self._hurried_at = self._watches.runtime.now()
        if self._source.stop_skipping():
            self.live.asked = None
        self.wake()

    def _run(self) -> None:
        self._is_waking = False
        if self.is_closed:
            return
        if self.replay is not None or self._behind:
            self._watches.want_replay(self)
        if self.live.is_idle and self.live.interests:
            self._read(self.live, self._live_arrived, wait=True)

    def _read(self, cursor: LogCursor, arrived: Arrived, *, wait: bool) -> None:
        cursor.asked = cursor.options()
        skip = not self._ahead and self._watches.runtime.now() >= self._hurried_at + SETTLED_S
        revision, ordinal = revision_of(cursor.at), ordinal_of(cursor.at)
        self._source.read(revision, cursor.asked, arrived, wait=wait, skip=skip, ordinal=ordinal)

    def _live_arrived(self, page: ChangePage | None, error: BaseException | None) -> None:
        live = self.live
        asked, live.asked = live.asked, None
        if self.is_closed:
            return
        if error is not None:
            self._failed(live, error)
        elif page is not None and asked == live.options():
            self._deliver(live, page)
        elif page is not None:
            # The options changed during the read, so the page may lack wanted changes and is read again.
            self.wake()

    def _failed(self, cursor: LogCursor, error: BaseException) -> None:
        if isinstance(error, Compacted):
            self._skip_to(cursor, error.fields["compacted"])
        else:
            self._watches.runtime.call_later(RETRY_S, self.wake)

    def _skip_to(self, cursor: LogCursor, oldest: int) -> None:
        """Notify the subscriptions that still need compacted revisions, then move the cursor past them."""

        def notify(subscription: Subscription) -> None:
            if subscription.cursor is cursor:
                self.leave(subscription)
                subscription.watcher.compacted(subscription, oldest)

        at = before(oldest)
        late = [each for each in cursor.interests.subscriptions if each.position < at]
        cursor.is_delivering = bool(late)
        if late:
            # More may join between the slices.
            self._watches.backlog.for_each(late, notify, partial(self._skip_to, cursor, oldest))
        else:
            cursor.at = at
            self.wake()

    # ---- the replay ------------------------------------------------------------------------------

    def step_replay(self) -> None:
        """Read the next page of changes for the subscriptions that are behind."""
        replay = self.replay
        if self.is_closed or (replay is not None and not replay.is_idle):
            return
        if replay is not None and not replay.interests:
            replay = self.replay = None
        if replay is None:
            if not self._behind:
                return
            start = min(subscription.at for subscription in self._behind)
            replay = self.replay = LogCursor(start)
            waiting, self._behind = self._behind, {}
            for subscription in waiting:
                subscription.follow(replay)
        self._read(replay, self._replay_arrived, wait=False)

    def _replay_arrived(self, page: ChangePage | None, error: BaseException | None) -> None:
        replay = self.replay
        assert replay is not None, "one replay at a time"
        asked, replay.asked = replay.asked, None
        if self.is_closed:
            return
        if error is not None:
            self._failed(replay, error)
            return
        if page is None:
            # The local replica has not reached the replay's position. The next apply wakes the feed.
            return
        if asked == replay.options():
            self._deliver(replay, page)
        else:
            self._replay_on(replay)

    def _replay_on(self, replay: LogCursor) -> None:
        def hand_over(subscription: Subscription) -> None:
            if subscription.cursor is replay:
                subscription.unfollow()
                self.join(subscription)

        if replay.at >= self.live.at or not replay.interests:
            self.replay = None
            self._watches.backlog.for_each(replay.interests.subscriptions, hand_over, self._watches.end_page)
        if self.replay is not None or self._behind:
            self._watches.want_replay(self)

    # ---- delivery --------------------------------------------------------------------------------

    def _deliver(self, cursor: LogCursor, page: ChangePage) -> None:
        if cursor.was_slow:
            page = self._source.extend(page, cursor.options(), READS_MAX - 1, SLOW_S)
        cursor.page = self._by_topic(cursor.interests, page)
        cursor.page_start, cursor.at = cursor.at, before(page.next_revision, page.next_ordinal)
        for topic in cursor.page:
            cursor.due |= cursor.interests.of(topic)
        if self.holding:
            cursor.due |= {each: None for each in self.holding if each.cursor is cursor}
        cursor.is_delivering = True
        then = partial(self._delivered, cursor, self._watches.runtime.now())
        self._watches.backlog.for_each(cursor.due, Subscription.notify, then)

    def _by_topic(self, interests: Interests, page: ChangePage) -> dict[Topic, Events]:
        found: dict[Topic, Events] = defaultdict(Events)
        for packed in page.rows:
            row = ChangeRow(*packed)
            if topics := interests.topics_of(row.key):
                event = Event.of(self.shard, row)
                for topic in topics:
                    found[topic].append(event)
        return found

    def take(self, subscription: Subscription) -> Events:
        """Return the events of a subscription that is due, and move it to the end of the page."""
        cursor, start = subscription.cursor, subscription.position
        assert cursor is not None
        del cursor.due[subscription]
        events = cursor.interests.select(subscription, cursor.page)
        if events and events[0].at < start:
            events = events.shared(start, Events, (each for each in events if each.at >= start))
        self._watches.event_count += len(events)
        return events

    def _delivered(self, cursor: LogCursor, began_s: float) -> None:
        assert not cursor.due, "a listener takes its events when it is notified"
        cursor.is_delivering, cursor.page = False, {}
        cursor.lines.clear()
        cursor.was_slow = self._watches.runtime.now() - began_s > SLOW_S
        if cursor is self.live:
            for subscription in [each for each in self._ahead if each.at <= cursor.at]:
                del self._ahead[subscription]
                subscription.become_live()
            self.wake()
        else:
            self._replay_on(cursor)
        self._watches.end_page()
