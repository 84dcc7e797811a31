"""All watches of one node: their feeds, their progress lines, their bounds and their end."""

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
"""Progress lines of all watches are spread evenly over the period."""
FLUSHED_AT_ONCE: Final = 256
"""Watches that are written to in one turn of the loop: each costs a call of the kernel."""
REPLAY_STEPS: Final = 4
"""Slices of replays that are read in one turn of the loop."""


class Watches:
    """`on_applied` is the host's table of whom to tell that a shard's replica here has applied something."""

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
        """Watches with events that are not written yet."""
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
        """Raises: Overloaded, Unavailable."""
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
        """Begin a watch. `starts` says where in each shard that it looks at, one or all of them in token
        order; `newest` is a revision that each of those has reached; `hidden`, how keys begin that it must
        not be told of."""
        shards = self._shards()
        watcher = Watcher(self, interest, encoding, stream, is_single=len(starts) < len(shards))
        watcher.hidden = hidden
        self.watchers[watcher] = None
        # The bucket that comes last: the first progress line is due in a whole period.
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
        """Tell a part of this node every change of a shard behind `revision`, which the shard has reached. It
        can wait a little, so that nobody applies or reads anything at once for its sake."""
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
        """A watch is closed."""
        self.watchers.pop(watcher, None)
        self.touched.pop(watcher, None)
        self._buckets[watcher.bucket].pop(watcher, None)

    def stop(self) -> None:
        """This node stops: its watchers must go on at another."""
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

    # ---- telling ---------------------------------------------------------------------------------

    def flush(self) -> None:
        """Write what watches have been given: if many have, some in this turn of the loop, others later."""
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
        """Encode an event once for all watches that have the same position after it: those of its shard
        alone, and those of all shards that are up to date in each."""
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
        """A few slices in turn, then whoever else wants the loop."""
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
                # The replica here may have come or gone without having applied anything.
                feed.wake()
        if self.feeds:
            self._tick_on()

    def _drop(self, feed: Feed) -> None:
        feed.close()
        del self.feeds[feed.shard]
        self._replays.pop(feed, None)
        self._on_applied.pop(feed.shard, None)

    def _send_progress(self, watchers: list[Watcher]) -> None:
        """No line while a shard's leader has not been heard for long: silence tells the reader to go on
        elsewhere."""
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
