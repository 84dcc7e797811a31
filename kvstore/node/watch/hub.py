"""Manages all watches of a node: opens and limits them, and sends their progress notices.

All watches of a shard share one *feed*, which reads that shard's change log (`feed.py`). When a shard
is split, each subscription to its feed continues at the same position in the feeds of the children. These
have the parent's history too, so it does not matter how much of it was delivered before.
"""

from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, Final

from kvstore.base.reserve import fits_reserve
from kvstore.base.runtime.protocols import Runtime
from kvstore.base.runtime.turns import Backlog
from kvstore.errors import Overloaded, Unavailable
from kvstore.node.replication.routing.router import Router
from kvstore.node.watch.events import Encoding, Stream
from kvstore.node.watch.feed import Feed
from kvstore.node.watch.holders import Holders
from kvstore.node.watch.interests import Interest
from kvstore.node.watch.lineage import inherit
from kvstore.node.watch.outlets import Outlets
from kvstore.node.watch.positions import Ahead, At, behind
from kvstore.node.watch.source import ChangeSource
from kvstore.node.watch.tail import Tail
from kvstore.node.watch.watcher import Listener, Subscription, Watcher
from kvstore.placement import ShardMap
from kvstore.types import ShardId

PROGRESS_S: Final = 10.0
BUCKETS: Final = 100
"""Watches are divided into this many buckets, to spread their progress notices evenly over PROGRESS_S."""
MOVED_AT_ONCE: Final = 256
"""Maximum number of watches moved to the children of a split shard in one turn of the event loop."""
REPLAY_STEPS: Final = 4
"""Maximum number of replay pages read in one turn of the event loop."""


class Watches:
    """The open watches of this node, and the feeds that serve them.

    `on_applied` is the replica host's table of callbacks, by shard, that run after each local apply. A feed
    is entered there to be woken by new changes."""

    def __init__(
        self,
        router: Router,
        on_applied: MutableMapping[ShardId, Callable[[], None]],
        runtime: Runtime,
        watchers_max: int,
    ) -> None:
        self.runtime = runtime
        self.watchers_max = watchers_max
        self.watchers: dict[Watcher, None] = {}
        self.tails: dict[Tail, None] = {}
        self.holders = Holders()
        self.feeds: dict[ShardId, Feed] = {}
        self.backlog = Backlog(runtime)
        self.outlets = Outlets(self.backlog, self.end_page)
        self.event_count = 0
        self.paused_count = 0
        self.compacted_count = 0
        self._router = router
        router.on_split.append(self._on_split)
        self._unmoved: list[Watcher | Tail] = []
        """Watches that still follow the shards of an older map."""
        self._is_moving = False
        self._internal: dict[Subscription, None] = {}
        """The subscriptions that `follow` has made."""
        self._on_applied = on_applied
        self._replays: dict[Feed, None] = {}
        self._after_read: dict[Callable[[], None], None] = {}
        self._is_replaying = False
        self._buckets: list[dict[Watcher, None]] = [{} for _ in range(BUCKETS)]
        self._bucket = 0
        self._is_ticking = False
        self._is_stopped = False

    # ---- watches ---------------------------------------------------------------------------------

    @property
    def open_count(self) -> int:
        return len(self.watchers) + len(self.tails)

    def check_room(self, caller: str) -> None:
        """Check that the caller may open another watch. Raises: Overloaded, Unavailable."""
        if self._is_stopped:
            raise Unavailable("this node stops: ask another", retry_after=0)
        count, limit = self.open_count, self.watchers_max
        if count >= limit and not fits_reserve(limit, count + 1, self.holders.counts[caller]):
            detail = f"{count} watches are open on this node"
            if holder := self.holders.largest():
                detail += "; {} holds {}".format(*holder)
            raise Overloaded(detail, limit="watchers_max", retry_after=1)

    def open(
        self,
        interest: Interest,
        encoding: Encoding,
        starts: Mapping[ShardId, At],
        newest: Mapping[ShardId, int],
        stream: Stream,
        hidden: tuple[bytes, ...] = (),
        caller: str = "",
        ahead: Mapping[ShardId, Ahead] | None = None,
    ) -> Watcher:
        """Open a watch. `starts` has the start position in each of `interest.shards`, by the router's
        present map. `newest` has a revision that each of these shards has reached. Keys under `hidden` and
        the revisions `ahead` are left out."""
        shard_map = self._router.shard_map
        watcher = Watcher(self, interest.regrouped(shard_map), encoding, stream, shard_map)
        watcher.hidden, watcher.ahead = hidden, dict(ahead or {})
        self.watchers[watcher] = None
        self.holders.add(watcher, caller)
        # Use the bucket that is served last, so the first progress notice is due after a full period.
        watcher.bucket = (self._bucket - 1) % BUCKETS
        self._buckets[watcher.bucket][watcher] = None
        for shard, at in starts.items():
            self._subscribe(watcher, self._feed(shard, newest[shard]), at)
        watcher.begin()
        self._tick_on()
        return watcher

    def follow(self, listener: Listener, shard: ShardId, revision: int) -> None:
        """Subscribe an internal listener to the changes after `revision`, which the shard must have reached.
        The shard may be sealed. Delivery may be delayed until the next tick, so that applying entries does no
        extra work."""
        for living in self._router.shard_map.descendants_of(shard):
            self._subscribe_internal(listener, self._feed(living, revision), behind(revision))
        self._tick_on()

    def unfollow(self, subscription: Subscription) -> None:
        subscription.close()
        subscription.feed.background_count -= 1
        del self._internal[subscription]

    def prompt_feed(self, interest: Interest, newest: int, heard_at: float | None = None) -> Feed:
        """Return the feed of an interest within one shard, and have each apply wake it. The shard must have
        reached the revision `newest`."""
        [shard] = interest.shards(self._router.shard_map)
        feed = self._feed(shard, newest, heard_at)
        self._on_applied[shard] = feed.wake
        self._tick_on()
        return feed

    def after_next_read(self, callback: Callable[[], None]) -> None:
        """Call back once, when some subscription may have come further."""
        self._after_read[callback] = None

    def forget(self, watcher: Watcher) -> None:
        """Unregister a watch that has been closed."""
        self.watchers.pop(watcher, None)
        self.holders.discard(watcher)
        self._buckets[watcher.bucket].pop(watcher, None)

    def stop(self) -> None:
        """End all watches with an error that asks the client to resume at another node."""
        self._is_stopped = True
        for watcher in list(self.watchers):
            watcher.fail(Unavailable("this node is stopping: resume at another", retry_after=0))

    def _subscribe(self, watcher: Watcher, feed: Feed, at: At) -> Subscription:
        self._on_applied[feed.shard] = feed.wake
        subscription = watcher.subscriptions[feed.shard] = Subscription(watcher, feed, at)
        return subscription

    def _subscribe_internal(self, listener: Listener, feed: Feed, at: At) -> None:
        subscription = Subscription(listener, feed, at)
        self._internal[subscription] = None
        feed.background_count += 1
        feed.join(subscription)

    def _feed(self, shard: ShardId, newest: int, heard_at: float | None = None) -> Feed:
        feed = self.feeds.get(shard)
        if feed is None:
            source = ChangeSource(shard, self._router, self.runtime, heard_at)
            here = source.newest()
            feed = Feed(shard, behind(newest if here is None else here), source, self)
            self.feeds[shard] = feed
        return feed

    # ---- splits ----------------------------------------------------------------------------------

    def _on_split(self) -> None:
        self._unmoved = [*self.watchers, *self.tails]
        if not self._is_moving:
            self._is_moving = True
            # Not at once, because the router may learn of a split in the middle of a feed's read.
            self.runtime.call_soon(self._move_on)

    def _move_on(self) -> None:
        """Move subscriptions from the feeds of sealed shards to those of their living descendants."""
        shard_map = self._router.shard_map
        for parent in [each for each in self._internal if shard_map.is_sealed(each.feed.shard)]:
            self.unfollow(parent)
            for shard in shard_map.descendants_of(parent.feed.shard):
                self._subscribe_internal(parent.watcher, self._feed_after(parent.feed, shard), parent.at)
        some, self._unmoved = self._unmoved[:MOVED_AT_ONCE], self._unmoved[MOVED_AT_ONCE:]
        for watcher in some:
            if watcher.is_closed:
                continue
            if isinstance(watcher, Tail):
                watcher.move()
            else:
                self._move(watcher, shard_map)
        self.end_page()
        self._is_moving = bool(self._unmoved)
        if self._is_moving:
            self.runtime.call_soon(self._move_on)
            return
        for feed in [feed for shard, feed in self.feeds.items() if shard_map.is_sealed(shard)]:
            self._drop(feed)

    def _move(self, watcher: Watcher, shard_map: ShardMap) -> None:
        watcher.shard_map = shard_map
        before, watcher.subscriptions = watcher.subscriptions, {}
        # A subscription is indexed by the keys of its shard, so it must leave before they are regrouped.
        for shard in filter(shard_map.is_sealed, before):
            before[shard].close()
        watcher.interest = watcher.interest.regrouped(shard_map)
        watcher.ahead = inherit(watcher.ahead, shard_map, watcher.interest.shards(shard_map))
        for shard, old in inherit(before, shard_map, watcher.interest.shards(shard_map)).items():
            if shard in before:
                watcher.subscriptions[shard] = old
                continue
            subscription = self._subscribe(watcher, self._feed_after(old.feed, shard), old.at)
            if not watcher.is_paused:
                subscription.feed.join(subscription)

    def _feed_after(self, parent: Feed, shard: ShardId) -> Feed:
        """Return the feed of a descendant. A new one is as fresh as its parent was."""
        return self._feed(shard, parent.revision, parent.heard_at)

    # ---- delivery --------------------------------------------------------------------------------

    def end_page(self) -> None:
        """Called when some subscriptions have come further. The callbacks run at once, because the watches
        of a busy feed are at the same position only between two pages."""
        callbacks, self._after_read = self._after_read, {}
        for callback in callbacks:
            callback()

    # ---- replays ---------------------------------------------------------------------------------

    def want_replay(self, feed: Feed) -> None:
        self._replays[feed] = None
        if not self._is_replaying:
            self._is_replaying = True
            self.runtime.call_soon(self._step_replays)

    def _step_replays(self) -> None:
        """Read one page for each of a few feeds, then yield to the event loop."""
        self._is_replaying = False
        for feed in list(self._replays)[:REPLAY_STEPS]:
            del self._replays[feed]
            feed.step_replay()
        if self._replays and not self._is_replaying:
            self._is_replaying = True
            self.runtime.call_soon(self._step_replays)

    # ---- progress --------------------------------------------------------------------------------

    def _tick_on(self) -> None:
        if not self._is_ticking:
            self._is_ticking = True
            self.runtime.call_later(PROGRESS_S / BUCKETS, self._tick)

    def _tick(self) -> None:
        self._is_ticking = False
        if self._is_stopped:
            return
        self._bucket = (self._bucket + 1) % BUCKETS
        bucket = self._buckets[self._bucket]
        if bucket:
            self._send_progress(list(bucket))
        for feed in list(self.feeds.values()):
            if not feed.user_count:
                self._drop(feed)
            else:
                if feed.user_count == feed.background_count:
                    self._on_applied.pop(feed.shard, None)
                # Poll, because the local replica can be added or removed without any apply.
                feed.wake()
        if self.feeds:
            self._tick_on()

    def _drop(self, feed: Feed) -> None:
        feed.close()
        del self.feeds[feed.shard]
        self._replays.pop(feed, None)
        self._on_applied.pop(feed.shard, None)

    def _send_progress(self, watchers: list[Watcher]) -> None:
        """Send progress notices, except to watches of a shard whose leader has long been silent. The missing
        notices make those clients resume at another node."""
        stale = {shard for shard, feed in self.feeds.items() if not feed.is_fresh}
        lines: dict[Any, bytes] = {}
        for watcher in watchers:
            if stale and not stale.isdisjoint(watcher.subscriptions):
                continue
            watcher.flush()
            if not watcher.is_closed:
                watcher.send_progress(self._progress_line(watcher, lines))

    def _progress_line(self, watcher: Watcher, lines: dict[Any, bytes]) -> bytes:
        encoding = watcher.encoding
        if watcher.not_live_count or watcher.ahead:
            return encoding.notice("progress", watcher.position())
        name = (encoding, tuple(watcher.subscriptions) if watcher.is_narrow else watcher.shard_map)
        line = lines.get(name)
        if line is None:
            line = lines[name] = encoding.notice("progress", watcher.position())
        return line
