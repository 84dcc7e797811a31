"""A *feed* reads one shard's change log on behalf of all watches on this node.

A *subscription* is one watch's position in that log. Two cursors move through the log. The live cursor is at
the end and delivers new changes to the subscriptions that are up to date. The replay cursor starts at the
subscription furthest behind, serves the others on its way, and hands them all over when it reaches the live
cursor. So many subscriptions share each read of the log. Each subscription tracks its own position, so it
never receives a change twice.

A node with a replica of the shard reads it after each apply. Other nodes long-poll a node that has one.

An index by key and prefix length finds the subscriptions of a change.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import Compacted
from kvstore.node.watch.events import Event
from kvstore.node.watch.interests import Interests
from kvstore.node.watch.positions import At, before, ordinal_of, revision_of
from kvstore.node.watch.source import Arrived, ChangeSource
from kvstore.node.watch.watcher import Subscription
from kvstore.store.kv.changes import ChangeOptions
from kvstore.store.kv.ops import Item
from kvstore.store.kv.queries import ChangePage, ChangeRow
from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.node.watch.hub import Watches

SLICE_CHANGES: Final = 250
SLICE_BYTES: Final = 256 << 10
"""Size limits of one read. They also bound how far a watch can overfill its stream's buffer."""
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

    def options(self) -> ChangeOptions:
        return {"limit": SLICE_CHANGES, "bytes": SLICE_BYTES, **self.interests.options()}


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
        if self.live.asked is None and self.live.interests:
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
        elif page is not None:
            if asked == live.options():
                self._advance_live(page)
            # If the options changed during the read, the page may lack wanted changes and is read again.
            self.wake()

    def _advance_live(self, page: ChangePage) -> None:
        live = self.live
        self._deliver(live, page.rows)
        live.at = before(page.next_revision, page.next_ordinal)
        for subscription in [subscription for subscription in self._ahead if subscription.at <= live.at]:
            del self._ahead[subscription]
            subscription.become_live()
        self._watches.end_page()

    def _failed(self, cursor: LogCursor, error: BaseException) -> None:
        if isinstance(error, Compacted):
            self._skip_to(cursor, error.fields["compacted"])
            self.wake()
        else:
            self._watches.runtime.call_later(RETRY_S, self.wake)

    def _skip_to(self, cursor: LogCursor, oldest: int) -> None:
        """Move the cursor past compacted revisions, and notify the subscriptions that still needed them."""
        at = before(oldest)
        cursor.at, old_at = at, cursor.at
        for subscription in list(cursor.interests.subscriptions):
            if max(subscription.at, old_at) < at:
                subscription.watcher.compacted(subscription, oldest)

    # ---- the replay ------------------------------------------------------------------------------

    def step_replay(self) -> None:
        """Read the next page of changes for the subscriptions that are behind."""
        replay = self.replay
        if self.is_closed or (replay is not None and replay.asked is not None):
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
            self._deliver(replay, page.rows)
            replay.at = before(page.next_revision, page.next_ordinal)
            self._watches.end_page()
        if replay.at >= self.live.at or not replay.interests:
            self._end_replay(replay)
        if self.replay is not None or self._behind:
            self._watches.want_replay(self)

    def _end_replay(self, replay: LogCursor) -> None:
        self.replay = None
        for subscription in list(replay.interests.subscriptions):
            subscription.unfollow()
            self.join(subscription)

    # ---- delivery --------------------------------------------------------------------------------

    def _deliver(self, cursor: LogCursor, rows: list[Any]) -> None:
        of = cursor.interests.of
        for packed in rows:
            row = ChangeRow(*packed)
            subscriptions = of(row.key)
            if not subscriptions:
                continue
            at = before(row.revision, row.before)
            after = at + 1 if row.after else before(row.revision + 1)
            item, prev = row.item and Item(*row.item), row.prev and Item(*row.prev)
            event = Event(self.shard, row.revision, row.kind, row.key, item or None, prev or None, after)
            for subscription in subscriptions:
                if at >= subscription.at:
                    subscription.at = after
                    subscription.watcher.take(event)
                    self._watches.event_count += 1
