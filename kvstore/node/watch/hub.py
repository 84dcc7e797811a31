"""Manages all watches of a node: opens and limits them, and sends their progress notices.

All watches of a shard share one *feed*, which reads that shard's change log (`feed.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from itertools import islice
from typing import Any, Final

from kvstore.errors import Overloaded, Unavailable
from kvstore.node.replication.router import Router
from kvstore.node.watch.events import Encoding, Event, Stream
from kvstore.node.watch.feed import Feed
from kvstore.node.watch.interests import Interest
from kvstore.node.watch.positions import At, behind, seal_all, seal_one
from kvstore.node.watch.source import ChangeSource
from kvstore.node.watch.watcher import Listener, Subscription, Watcher
from kvstore.runtime.protocols import Runtime
from kvstore.types import ShardId

PROGRESS_S: Final = 10.0
BUCKETS: Final = 100
"""Watches are divided into this many buckets, to spread their progress notices evenly over PROGRESS_S."""
FLUSHED_AT_ONCE: Final = 256
"""Maximum number of watches written to in one turn of the event loop. Each write costs a system call."""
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
        self.feeds: dict[ShardId, Feed] = {}
        self.touched: dict[Watcher, None] = {}
        """Watches with events that have not been written to their stream yet."""
        self.event_count = 0
        self.paused_count = 0
        self.compacted_count = 0
        self._router = router
        self._shards = router.shards
        self._on_applied = on_applied
        self._replays: dict[Feed, None] = {}
        self._is_replaying = False
        self._is_flushing = False
        self._buckets: list[dict[Watcher, None]] = [{} for _ in range(BUCKETS)]
        self._bucket = 0
        self._is_ticking = False
        self._is_stopped = False

    # ---- watches ---------------------------------------------------------------------------------

    def check_room(self) -> None:
        """Check that another watch may be opened. Raises: Overloaded, Unavailable."""
        if self._is_stopped:
            raise Unavailable("this node stops: ask another", retry_after=0)
        if len(self.watchers) >= self.watchers_max:
            raise Overloaded(
                f"{len(self.watchers)} watches are open on this node", limit="watchers_max", retry_after=1
            )

    def open(
        self,
        interest: Interest,
        encoding: Encoding,
        starts: Mapping[ShardId, At],
        newest: Mapping[ShardId, int],
        stream: Stream,
        hidden: tuple[bytes, ...] = (),
    ) -> Watcher:
        """Open a watch. `starts` has the start position in one shard, or in all shards in hash token order.
        `newest` has a revision that each of these shards has reached. Keys under `hidden` are left out."""
        shards = self._shards()
        watcher = Watcher(self, interest, encoding, stream, is_single=len(starts) < len(shards))
        watcher.hidden = hidden
        self.watchers[watcher] = None
        # Use the bucket that is served last, so the first progress notice is due after a full period.
        watcher.bucket = (self._bucket - 1) % BUCKETS
        self._buckets[watcher.bucket][watcher] = None
        for shard, at in starts.items():
            feed = self._feed(shard, newest[shard])
            self._on_applied[shard] = feed.wake
            watcher.add(feed, at)
        watcher.begin()
        self._tick_on()
        return watcher

    def follow(self, listener: Listener, shard: ShardId, revision: int) -> Subscription:
        """Subscribe an internal listener to the changes after `revision`, which the shard must have reached.
        Delivery may be delayed until the next tick, so that applying entries does no extra work."""
        feed = self._feed(shard, revision)
        feed.background_count += 1
        subscription = Subscription(listener, feed, behind(revision))
        feed.user_count += 1
        listener.not_live_count += 1
        feed.join(subscription)
        self._tick_on()
        return subscription

    def unfollow(self, subscription: Subscription) -> None:
        subscription.feed.leave(subscription)
        subscription.feed.user_count -= 1
        subscription.feed.background_count -= 1

    def forget(self, watcher: Watcher) -> None:
        """Unregister a watch that has been closed."""
        self.watchers.pop(watcher, None)
        self.touched.pop(watcher, None)
        self._buckets[watcher.bucket].pop(watcher, None)

    def stop(self) -> None:
        """End all watches with an error that asks the client to resume at another node."""
        self._is_stopped = True
        for watcher in list(self.watchers):
            watcher.fail(Unavailable("this node is stopping: resume at another", retry_after=0))

    def _feed(self, shard: ShardId, newest: int) -> Feed:
        feed = self.feeds.get(shard)
        if feed is None:
            source = ChangeSource(shard, self._router, self.runtime)
            here = source.newest()
            feed = Feed(shard, behind(newest if here is None else here), source, self)
            self.feeds[shard] = feed
        return feed

    # ---- delivery --------------------------------------------------------------------------------

    def flush(self) -> None:
        """Write the buffered events of up to FLUSHED_AT_ONCE watches now, and the others in later turns."""
        if self._is_flushing:
            return
        some = list(islice(self.touched, FLUSHED_AT_ONCE))
        for watcher in some:
            del self.touched[watcher]
        for watcher in some:
            watcher.flush()
        if self.touched:
            self._is_flushing = True
            self.runtime.call_soon(self._flush_on)

    def _flush_on(self) -> None:
        self._is_flushing = False
        self.flush()

    def shared_line(self, encoding: Encoding, event: Event, is_single: bool) -> bytes:
        """Return the encoded event, cached so that many watches share it. The line includes the position to
        resume at, so there are two versions: one for single-shard watches, and one for all-shard watches that
        are up to date in every shard."""
        line = event.encoded.get((encoding, is_single))
        if line is None:
            if is_single:
                position = seal_one(event.shard, event.after)
            else:
                feeds, shards = self.feeds, self._shards()
                position = seal_all(
                    [event.after if each == event.shard else feeds[each].live.at for each in shards]
                )
            line = event.encoded[encoding, is_single] = encoding.change(event, position)
        return line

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
            watcher.send_progress(self._progress_line(watcher, lines))

    def _progress_line(self, watcher: Watcher, lines: dict[Any, bytes]) -> bytes:
        encoding = watcher.encoding
        if watcher.not_live_count:
            return encoding.notice("progress", watcher.position())
        if watcher.is_single:
            [shard] = watcher.subscriptions
            name: Any = (encoding, shard)
        else:
            name = encoding
        line = lines.get(name)
        if line is None:
            line = lines[name] = encoding.notice("progress", watcher.position())
        return line
