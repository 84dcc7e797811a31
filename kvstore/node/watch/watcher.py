"""One watch: the stream to its client, and its position in the change log of each watched shard.

Changes come from *feeds*, the per-shard readers that all watches share (`feed.py`). When the stream's buffer
is full, the watch leaves its feeds and later resumes from the change log. So a slow client costs only extra
reads, and misses nothing unless the log is compacted in the meantime.
"""

from dataclasses import dataclass, field
from itertools import filterfalse
from typing import TYPE_CHECKING, Protocol

from kvstore.errors import KvError
from kvstore.node.watch.events import Encoding, Event, Events, Stream
from kvstore.node.watch.interests import Interest
from kvstore.node.watch.lineage import spread
from kvstore.node.watch.positions import Ahead, At, before, revision_of, seal_all, seal_some
from kvstore.placement import ShardMap
from kvstore.reserved import is_queue_bookkeeping
from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.node.watch.feed import Feed, LogCursor
    from kvstore.node.watch.hub import Watches


class Listener(Protocol):
    """A receiver of changes: a `Watcher`, or a component of this node."""

    interest: Interest
    not_live_count: int

    @property
    def wants_prev(self) -> bool: ...

    def on_due(self, subscription: Subscription) -> None:
        """Must call `Feed.take`."""

    def compacted(self, subscription: Subscription, oldest: int) -> None:
        """Called when changes that `subscription` still needed, before revision `oldest`, are compacted."""
        ...


class Subscription:
    """A listener's position in one shard's change log."""

    __slots__ = ("at", "cursor", "feed", "is_live", "watcher")

    def __init__(self, watcher: Listener, feed: Feed, at: At) -> None:
        self.watcher = watcher
        self.feed = feed
        self.at = at
        """The position before which no change is delivered. It may lag behind the cursor; see `position`."""
        self.is_live = False
        self.cursor: LogCursor | None = None
        """The cursor that this subscription follows, or None while it is paused or waits for a replay."""
        feed.user_count += 1
        watcher.not_live_count += 1

    @property
    def position(self) -> At:
        """The position to resume at. All matching changes before it have been taken."""
        cursor = self.cursor
        if cursor is None:
            return self.at
        passed = cursor.page_start if self in cursor.due else cursor.at
        return self.at if passed < self.at else passed

    def notify(self) -> None:
        if self.cursor is not None and self in self.cursor.due:
            self.watcher.on_due(self)

    def follow(self, cursor: LogCursor) -> None:
        assert self.cursor is None, "a part follows one run"
        self.cursor = cursor
        cursor.interests.add(self)

    def become_live(self) -> None:
        """Note that the subscription has caught up: from now on it moves with the live cursor."""
        self.is_live = True
        self.watcher.not_live_count -= 1

    def unfollow(self) -> None:
        cursor = self.cursor
        if cursor is not None:
            self.at = self.position
            self.cursor = None
            cursor.due.pop(self, None)
            cursor.interests.remove(self)
            if self.is_live:
                self.is_live = False
                self.watcher.not_live_count += 1

    def close(self) -> None:
        """Leave the feed for good. `at` stays the position to resume at."""
        self.feed.leave(self)
        self.feed.holding.pop(self, None)
        self.feed.user_count -= 1
        self.watcher.not_live_count -= 1


@dataclass(slots=True, eq=False, repr=False)
class Watcher:
    _watches: Watches
    interest: Interest
    encoding: Encoding
    stream: Stream
    shard_map: ShardMap
    """The map that `subscriptions` follows. After a split it lags the router's for a few turns."""
    subscriptions: dict[ShardId, Subscription] = field(default_factory=dict)
    """The subscription in each watched shard, in hash token order."""
    not_live_count: int = 0
    credentials: tuple[str | None, str, str] = (None, "", "")
    """The client's credentials, kept to authorize the watch again when users or roles change."""
    hidden: tuple[bytes, ...] = ()
    """The prefixes of keys whose changes are not sent to the client."""
    ahead: dict[ShardId, Ahead] = field(default_factory=dict)
    """The revisions to skip, because the client's scan has shown them already (`positions.py`). A shard is
    removed once the watch has passed them."""
    bucket: int = 0
    is_paused: bool = False
    is_closed: bool = False

    @property
    def wants_prev(self) -> bool:
        return self.encoding.wants_prev

    @property
    def is_narrow(self) -> bool:
        """The watch covers only some shards, and so do its positions."""
        return len(self.subscriptions) < self.shard_map.count

    def begin(self) -> None:
        """Send the `start` notice with the initial position, and join the feeds."""
        self._write(self.encoding.notice("start", self.position()))
        if not (self.is_paused or self.is_closed):
            self._join()

    # ---- delivery --------------------------------------------------------------------------------

    def on_due(self, subscription: Subscription) -> None:
        self.flush()

    def flush(self) -> None:
        """Send the events that are due in any shard, in one write."""
        ats, pieces = self._ats(), []
        for shard, each in self.subscriptions.items():
            if each.cursor is not None and each in each.cursor.due:
                events = each.feed.take(each)
                # Each line has the position in all shards, so only watches at the same positions share it.
                name = self.encoding, self.hidden, self.shard_map, *ats, *ats.values(), *self.ahead.items()
                pieces.append(events.shared(name, self._lines, events, ats, each.cursor.lines[name]))
                ats[shard] = each.position
        if self.ahead:
            self.ahead = {
                shard: own for shard, own in self.ahead.items() if own[-1] >= revision_of(ats[shard])
            }
        if lines := b"".join(pieces):
            self._write(lines)

    def _lines(self, events: Events, ats: dict[ShardId, At], known: dict[Event, bytes]) -> bytes:
        """`known` has the lines that watches of other keys have encoded, and gets the new ones."""
        for each in filterfalse(known.__contains__, events):
            position = self._sealed(ats | {each.shard: each.after})
            is_left_out = each.key.startswith(self.hidden) or (self.ahead and self._was_scanned(each))
            known[each] = b"" if is_left_out else self.encoding.change(each, position)
        return b"".join(map(known.__getitem__, events))

    def _was_scanned(self, event: Event) -> bool:
        return event.revision in self.ahead.get(event.shard, ()) and not is_queue_bookkeeping(event.key)

    def position(self) -> str:
        return self._sealed(self._ats())

    def _ats(self) -> dict[ShardId, At]:
        return {shard: each.position for shard, each in self.subscriptions.items()}

    def _sealed(self, ats: dict[ShardId, At]) -> str:
        if self.is_narrow:
            return seal_some(ats, self.ahead)
        ahead = (
            spread([self.ahead.get(shard, ()) for shard in ats], self.shard_map, ats) if self.ahead else ()
        )
        return seal_all(spread(list(ats.values()), self.shard_map, ats), ahead)

    def send_progress(self, line: bytes) -> None:
        if not (self.is_paused or self.is_closed):
            self._write(line)

    def _write(self, piece: bytes) -> None:
        if self.stream.write(piece):
            return
        if not self.stream.is_open:
            self.close()
        elif not self.is_paused:
            self._pause()

    # ---- pausing ---------------------------------------------------------------------------------

    def _pause(self) -> None:
        self.is_paused = True
        self._watches.paused_count += 1
        for subscription in self.subscriptions.values():
            subscription.feed.leave(subscription)
        self.stream.on_drain(self._resume)

    def _resume(self) -> None:
        if self.is_closed:
            return
        if not self.stream.is_open:
            self.close()
            return
        self.is_paused = False
        self._join()

    def _join(self) -> None:
        for subscription in self.subscriptions.values():
            subscription.feed.join(subscription)

    # ---- ending ----------------------------------------------------------------------------------

    def compacted(self, subscription: Subscription, oldest: int) -> None:
        """End the watch with a `compacted` notice that gives the oldest position at which it can resume."""
        subscription.at = before(oldest)
        self._watches.compacted_count += 1
        position = self.position()
        self.end(
            self.encoding.notice("compacted", position, shard=subscription.feed.shard, compacted=oldest),
            self.encoding.notice("end", position),
        )

    def end(self, *lines: bytes) -> None:
        if self.is_closed:
            return
        self.stream.write(b"".join(lines))
        self.stream.end()
        self.close()

    def fail(self, error: KvError) -> None:
        if not self.is_closed:
            self.end(self.encoding.error(error, self.position()))

    def close(self) -> None:
        """Leave the feeds, after the client has disconnected or the stream has ended."""
        if self.is_closed:
            return
        self.is_closed = True
        for subscription in self.subscriptions.values():
            subscription.close()
        self._watches.forget(self)
