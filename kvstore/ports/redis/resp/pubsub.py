"""(P)SUBSCRIBE and (P)UNSUBSCRIBE, and PUBSUB, which reports the subscribers on this node."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.ports.redis.engine import globs
from kvstore.ports.redis.engine.replies import CommandError, Error, Push, Reply
from kvstore.ports.redis.engine.table import Arguments
from kvstore.ports.redis.resp.handlers import ANSWERED, Answered, handles
from kvstore.ports.redis.service.subscriptions import Kind, Revisions

if TYPE_CHECKING:
    from kvstore.ports.redis.resp.connection import Connection

UNSENT_BYTES_MAX: Final = 8 << 20
"""A subscriber with more unsent bytes than this is disconnected."""
_UNSUBSCRIBE: Final = {Kind.CHANNEL: b"unsubscribe", Kind.PATTERN: b"punsubscribe"}


class Subscriber:
    """The subscriptions of one connection. Implements `subscriptions.Subscriber`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._subscriptions = connection.port.subscriptions
        self._is_flush_due = False
        self.names: dict[Kind, dict[bytes, None]] = {kind: {} for kind in Kind}
        self.count = 0

    @property
    def protocol(self) -> int:
        return self._connection.protocol

    def add(self, kind: Kind, name: bytes, after: Revisions) -> None:
        if name not in self.names[kind]:
            self._subscriptions.add(self, kind, name, after)
            self.names[kind][name] = None
            self.count += 1

    def remove(self, kind: Kind, name: bytes) -> None:
        if name in self.names[kind]:
            self._subscriptions.remove(self, kind, name)
            del self.names[kind][name]
            self.count -= 1

    def clear(self) -> None:
        for kind, names in self.names.items():
            for name in list(names):
                self.remove(kind, name)

    async def catch_up(self) -> None:
        """Call before unsubscribing: as in Redis, a subscriber that PUBLISH has counted gets the message."""
        if self.count:
            await self._subscriptions.catch_up(self._connection.new_context().deadline)

    def on_message(self, encoded: bytes) -> None:
        connection = self._connection
        if connection.unsent_bytes > UNSENT_BYTES_MAX:
            connection.drop()
            return
        connection.write(encoded)
        if not self._is_flush_due:
            self._is_flush_due = True
            connection.port.backend.runtime.call_soon(self._flush)

    def on_messages_lost(self) -> None:
        self._connection.close(Error(b"ERR messages were lost, because this node fell too far behind"))

    def _flush(self) -> None:
        self._is_flush_due = False
        self._connection.flush()


async def subscribe(kind: Kind, connection: Connection, names: Arguments) -> Answered:
    subscriptions, subscriber = connection.port.subscriptions, connection.subscriber
    subscriptions.check(kind, names)
    connection.flush()
    after = await subscriptions.present(connection.new_context())
    for name in names:
        # Check again after each await: grants may have changed, or the limit on subscriptions be reached.
        connection.authorize([[kind.value, name]])
        subscriptions.check(kind, [name])
        if not connection.is_open:
            break
        subscriber.add(kind, name, after)
        connection.reply(Push([kind.value, name, subscriber.count]))
        await connection.pause()
    return ANSWERED


async def unsubscribe(kind: Kind, connection: Connection, names: Arguments) -> Reply | Answered:
    subscriber = connection.subscriber
    await subscriber.catch_up()
    names = names or list(subscriber.names[kind])
    for name in names:
        subscriber.remove(kind, name)
        connection.reply(Push([_UNSUBSCRIBE[kind], name, subscriber.count]))
        await connection.pause()
    return ANSWERED if names else Push([_UNSUBSCRIBE[kind], None, subscriber.count])


for _kind in Kind:
    handles(_kind.value.decode())(partial(subscribe, _kind))
    handles(_UNSUBSCRIBE[_kind].decode())(partial(unsubscribe, _kind))


@handles("pubsub|channels")
async def channels(connection: Connection, arguments: Arguments) -> Reply:
    if len(arguments) > 1:
        raise CommandError(
            "ERR unknown subcommand or wrong number of arguments for 'CHANNELS'. Try PUBSUB HELP."
        )
    matches, found = globs.matcher(arguments[0] if arguments else b"*"), []
    for channel in connection.port.subscriptions.names(Kind.CHANNEL):
        if matches(channel):
            found.append(channel)
        await connection.pause()
    return found


@handles("pubsub|numsub")
async def subscriber_counts(connection: Connection, names: Arguments) -> Reply:
    counts: list[Reply] = []
    for name in names:
        counts += name, connection.port.subscriptions.subscriber_count(Kind.CHANNEL, name)
        await connection.pause()
    return counts


@handles("pubsub|numpat")
async def pattern_count(connection: Connection, arguments: Arguments) -> Reply:
    return len(connection.port.subscriptions.names(Kind.PATTERN))
