"""Delivers published messages to the subscribers on this node.

Channels belong to no database, but a message is stored in a record of its publisher's database
(`messages.py`). So a node with subscribers follows that record in every database with a `Tail`: a change feed
that continues through splits and changes of leader, and neither loses nor repeats a change.

A subscription begins when its command arrived (`publications.py`). If later messages have been delivered by
then, the tail rereads them, and the other subscriptions skip the messages that they have already received.

`start_of` checks the permission to subscribe. The port ends a subscription whose user loses it later.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

from kvstore.base.runtime.promises import Promise
from kvstore.base.runtime.turns import Backlog, Slices, detach
from kvstore.errors import KvError
from kvstore.node.watch import Interest
from kvstore.node.watch.events import Event
from kvstore.node.watch.tail import Tail
from kvstore.ports.redis.engine import globs
from kvstore.ports.redis.engine.audience import Kind, Route
from kvstore.ports.redis.engine.replies import CommandError, Push, encode
from kvstore.ports.redis.service import messages
from kvstore.ports.redis.service.census import Census
from kvstore.ports.redis.service.checks import Checks
from kvstore.ports.redis.service.master import is_forged_switch
from kvstore.ports.redis.service.publications import Starts
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.keys.revisions import read_revisions
from kvstore.store.kv.queries import Get
from kvstore.store.redis.space import PREFIXES

PATTERNS_MAX: Final = 10_000
"""A node accepts this many distinct patterns, because a message may have to be compared with all."""
HELD_BYTES_MAX: Final = 64 << 20
"""A node's subscriptions may use this much memory. Each counts as its name plus `_SUBSCRIPTION_BYTES`."""
_SUBSCRIPTION_BYTES: Final = 400
_PROMPT_S: Final = 0.005
"""If the current revisions are read this soon after a SUBSCRIBE arrived, the subscription starts at them.
Asking the leaders what was published in so short a time would gain nothing."""

type Revisions = Sequence[int]
"""One revision for each database, indexed by the database's number."""


class Subscriber(Protocol):
    @property
    def protocol(self) -> int: ...

    def may_use(self, database: int) -> bool:
        """Whether the subscriber may access the database, and so may get its keyspace notifications."""

    def on_message(self, encoded: bytes) -> None: ...

    def on_messages_lost(self) -> None:
        """Called if compaction deleted messages before this node read them. It must end all subscriptions."""


@dataclass(slots=True)
class _Position:
    """Records up to where one subscription has received messages. A *batch* is the messages of one revision
    of one database."""

    after: list[int]
    """For each database, the revision at which the subscription began, or that of its last message."""
    added_in_batch: int
    """The batch that was being delivered when the subscription was added. It gets no part of that batch."""
    last_batch: int = 0


class Subscriptions:
    """The subscriptions of this node. It watches the stored messages of each database, and delivers them."""

    def __init__(self, backend: Backend, census: Census) -> None:
        self._backend = backend
        self._census = census
        self.selection: Hashable = "messages"
        self.flushes = Backlog(backend.runtime)
        """Writes delivered messages to the subscribers' sockets."""
        self._subscribers: dict[Kind, dict[bytes, dict[Subscriber, _Position]]] = {kind: {} for kind in Kind}
        """The subscribers of each channel or pattern."""
        self._matchers: dict[bytes, Callable[[bytes], object]] = {}
        self._held_bytes = 0
        self._tails: dict[int, Tail] = {}
        self._batch_number = 0
        self._taken_to = [0] * len(PREFIXES)
        """For each database, the last revision whose messages have begun to be delivered."""
        self._undelivered: deque[Event] = deque()
        self._on_drain: list[Callable[[], None]] = []
        self._is_delivering = False
        self._delivered_to = [0] * len(PREFIXES)
        """For each database, the revision up to which its messages have been delivered to the subscribers."""
        self._counted: dict[int, object] = {}
        """The databases that may hold undelivered messages from this node's clients to its subscribers.
        Each PUBLISH stores a new marker object as the value. `catch_up` waits for the messages, and then
        removes the entry unless its marker has changed meanwhile."""
        self._count = backend.metrics.gauge(
            "kv_redis_subscriptions", "Subscriptions to Redis channels and patterns."
        ).of()
        self._delivered = backend.metrics.counter(
            "kv_redis_messages_total", "Published messages that were passed to a subscriber."
        ).of()

    # ---- subscribing -----------------------------------------------------------------------------

    async def start_of(self, context: Context, arrived_s: float) -> Starts:
        """Finds the start revisions for the SUBSCRIBEs that have arrived since `arrived_s`. Raises
        `CommandError` if the caller lacks permission, or a shard cannot be read."""
        Checks(self._backend).check_command(context.caller, 0, [b"subscribe", b""])
        router, now = self._backend.router, self._backend.runtime.now
        read_s = now()
        try:
            found = await read_revisions(
                router, lambda shard_map: sorted({*map(shard_map.shard_of, PREFIXES)}), context.deadline
            )
            present = [found[router.shard_of(prefix)] for prefix in PREFIXES]
            is_prompt = now() - arrived_s <= _PROMPT_S
            commits = [] if is_prompt else await self._census.publications.since(arrived_s, context.deadline)
        except KvError as error:
            raise CommandError(f"TRYAGAIN {error.detail}") from error
        return Starts(arrived_s, read_s, present, commits)

    def check(self, kind: Kind, names: Sequence[bytes]) -> None:
        """Raise `CommandError` unless there is room for all these subscriptions."""
        self.check_channels(names)
        if self._held_bytes + sum(map(_bytes_of, names)) > HELD_BYTES_MAX:
            raise CommandError(f"ERR the subscriptions of this node would pass {HELD_BYTES_MAX} bytes")
        if kind is Kind.PATTERN:
            if len(self._matchers) + len(set(names) - self._matchers.keys()) > PATTERNS_MAX:
                raise CommandError(f"ERR this node would have more than {PATTERNS_MAX} patterns")
            if (longest := max(map(len, names))) > globs.PATTERN_BYTES_MAX:
                limit = globs.PATTERN_BYTES_MAX
                raise CommandError(f"ERR the pattern has {longest} bytes, and the limit is {limit}")

    def check_channels(self, channels: Iterable[bytes]) -> None:
        if (longest := max(map(len, channels))) > (limit := self._backend.limits.key_bytes_max):
            raise CommandError(f"ERR the channel has {longest} bytes, key_bytes_max is {limit}")

    def add(self, subscriber: Subscriber, kind: Kind, name: bytes, after: Revisions) -> None:
        """Subscribes to messages after the revisions `after`. Call `check` first, and add no duplicate."""
        if kind is Kind.PATTERN and name not in self._matchers:
            self._matchers[name] = globs.matcher(name)
        self._subscribers[kind].setdefault(name, {})[subscriber] = _Position(list(after), self._batch_number)
        self._census.set(kind, name, self.subscriber_count(kind, name))
        self._held_bytes += _bytes_of(name)
        self._count.value += 1
        for database, revision in enumerate(after):
            if database not in self._tails or revision < self._taken_to[database]:
                self._follow(database, revision)

    def _follow(self, database: int, after: int) -> None:
        key = messages.key_of(database)
        if database in self._tails:
            self._tails.pop(database).close()
            self._undelivered = deque(event for event in self._undelivered if event.key != key)
        self._taken_to[database] = self._delivered_to[database] = after
        tail = Tail(self._backend.watches, Interest(key), self, self, wants_prev=False)
        tail.begin(after + 1, after)
        self._tails[database] = tail

    def remove(self, subscriber: Subscriber, kind: Kind, name: bytes) -> None:
        by_name = self._subscribers[kind]
        del by_name[name][subscriber]
        self._census.set(kind, name, len(by_name[name]))
        if not by_name[name]:
            del by_name[name]
            if kind is Kind.PATTERN:
                del self._matchers[name]
        self._held_bytes -= _bytes_of(name)
        self._count.value -= 1
        if not self._held_bytes:
            self._close_tails()

    def _close_tails(self) -> None:
        tails, self._tails = self._tails, {}
        for tail in tails.values():
            tail.close()
        self._undelivered.clear()

    async def catch_up(self, deadline: float) -> None:
        """Waits, at most until `deadline`, for the delivery of the messages that this node's clients have
        published. Call it before a client unsubscribes: PUBLISH has already reported it as a receiver."""
        router, runtime = self._backend.router, self._backend.runtime
        for database, token in list(self._counted.items()):
            key = messages.key_of(database)
            with suppress(KvError):
                answer = await router.read(router.shard_of(key), Get(key), "linearizable", deadline, key=key)
                revision = 0 if answer.value is None else answer.value.revision
                while self._tails and self._delivered_to[database] < revision and runtime.now() < deadline:
                    delivered: Promise[None] = Promise()
                    timer = runtime.call_later(deadline - runtime.now(), delivered.resolve, None)
                    self.on_drain(partial(delivered.resolve, None))
                    await delivered
                    timer.cancel()
                if self._counted.get(database) is token:
                    del self._counted[database]

    # ---- counting --------------------------------------------------------------------------------

    @property
    def is_empty(self) -> bool:
        return not self._held_bytes

    def names(self, kind: Kind) -> list[bytes]:
        return list(self._subscribers[kind])

    def subscriber_count(self, kind: Kind, name: bytes) -> int:
        return len(self._subscribers[kind].get(name, ()))

    async def receivers(self, channels: Iterable[bytes]) -> dict[bytes, int]:
        """Returns the number of matching subscriptions on this node for each channel that has any."""
        slices, counts, seen = Slices(self._backend.turns), {}, set()
        for channel in channels:
            await slices.pause()
            if channel in seen:
                continue
            seen.add(channel)
            count = self.subscriber_count(Kind.CHANNEL, channel) + self.subscriber_count(Kind.SHARD, channel)
            for pattern in await self._patterns_of(channel, slices):
                count += self.subscriber_count(Kind.PATTERN, pattern)
            if count:
                counts[channel] = count
        return counts

    def on_counted(self, database: int) -> None:
        """Notes that a message in this database has receivers here, so `catch_up` waits for its delivery."""
        if database < len(PREFIXES):
            self._counted[database] = object()

    async def _patterns_of(self, channel: bytes, slices: Slices) -> list[bytes]:
        found = []
        for pattern in self._census.own.patterns.candidates(channel):
            await slices.pause()
            if (matches := self._matchers.get(pattern)) and matches(channel):
                found.append(pattern)
        return found

    # ---- for the change feeds --------------------------------------------------------------------

    def wants(self, event: Event) -> bool:
        return event.item is not None

    def on_events(self, events: list[Event], is_complete: bool) -> None:
        """Queues published messages for delivery. `is_complete` tells whether all changes of a revision have
        arrived, and is ignored: each feed watches one key, so it gets only one change per revision."""
        self._undelivered += events
        if not self._is_delivering:
            detach(self._deliver())

    def on_compacted(self, oldest: int) -> None:
        # Close the message feeds now. Ending the old subscriptions may take several event loop iterations,
        # and a subscription made meanwhile needs new feeds.
        self._close_tails()
        by_names = self._subscribers.values()
        for subscriber in {each: None for by_name in by_names for some in by_name.values() for each in some}:
            subscriber.on_messages_lost()

    @property
    def is_backed_up(self) -> bool:
        return bool(self._undelivered)

    def on_drain(self, callback: Callable[[], None]) -> None:
        self._on_drain.append(callback)

    # ---- delivering ------------------------------------------------------------------------------

    async def _deliver(self) -> None:
        self._is_delivering = True
        slices = Slices(self._backend.turns)
        while self._undelivered:
            event = self._undelivered.popleft()
            assert event.item is not None
            database = messages.DATABASE_OF[event.key]
            self._batch_number += 1
            self._taken_to[database] = event.revision
            for message in messages.unpack(event.item.value or b""):
                if message.route == Route.SHARD:
                    await self._send(event, Kind.SHARD, [b"smessage", message.name, message.payload], slices)
                elif message.route:
                    for channel, payload in messages.channels_of(message, database):
                        await self._publish(event, channel, payload, slices, names_key=True)
                else:
                    await self._publish(event, message.name, message.payload, slices)
                await slices.pause()
            self._delivered_to[database] = self._taken_to[database]
        self._is_delivering = False
        callbacks, self._on_drain = self._on_drain, []
        for callback in callbacks:
            callback()

    async def _publish(
        self, event: Event, channel: bytes, payload: bytes, slices: Slices, names_key: bool = False
    ) -> None:
        if not is_forged_switch(self._backend.config, channel, payload):
            await self._send(event, Kind.CHANNEL, [b"message", channel, payload], slices, names_key)
        for pattern in await self._patterns_of(channel, slices):
            await self._send(event, Kind.PATTERN, [b"pmessage", pattern, channel, payload], slices, names_key)

    async def _send(
        self, event: Event, kind: Kind, words: list[bytes], slices: Slices, names_key: bool = False
    ) -> None:
        database, batch = messages.DATABASE_OF[event.key], self._batch_number
        encoded: dict[int, bytes] = {}
        positions = self._subscribers[kind].get(words[1], {})
        for subscriber in list(positions):
            await slices.pause()
            if (position := positions.get(subscriber)) is None:
                continue
            if event.revision > position.after[database] and position.added_in_batch != batch:
                position.after[database], position.last_batch = event.revision, batch
            if position.last_batch == batch and (not names_key or subscriber.may_use(database)):
                protocol = subscriber.protocol
                if protocol not in encoded:
                    encoded[protocol] = encode(Push(words), protocol)
                subscriber.on_message(encoded[protocol])
                self._delivered.value += 1


def _bytes_of(name: bytes) -> int:
    return len(name) + _SUBSCRIPTION_BYTES
