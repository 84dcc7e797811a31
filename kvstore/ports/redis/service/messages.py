"""The format in which published messages are stored: in the record `p` of the publisher's database.

Each write of that record holds the messages of one batch of commands, in the order of their publication. A
subscriber's node watches the record, so it gets a message after the writes that came before it.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from kvstore.ports.redis.engine.audience import Route
from kvstore.store.redis.space import PREFIXES, prefix_of

type Message = tuple[bytes, bytes] | tuple[bytes, bytes, int]
"""(channel, payload), with a `Route` as third item for SPUBLISH. A keyspace notification is stored once for
both of its channels, as (key, event name, `Route`)."""

RECORD: Final = b"p"


class Stored(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: bytes
    payload: bytes
    route: int = 0


pack: Final = msgspec.msgpack.Encoder().encode
unpack: Final = msgspec.msgpack.Decoder(list[Stored]).decode


def is_event(message: Message) -> bool:
    return len(message) == 3 and message[2] != Route.SHARD


def channels_of(event: Stored, database: int) -> Iterator[tuple[bytes, bytes]]:
    """Yields (channel, payload) for a keyspace notification: on `__keyspace@`, `__keyevent@` or both."""
    if event.route & Route.KEYSPACE.value:
        yield b"__keyspace@%d__:%b" % (database, event.name), event.payload
    if event.route & Route.KEYEVENT.value:
        yield b"__keyevent@%d__:%b" % (database, event.payload), event.name


def key_of(database: int) -> bytes:
    return prefix_of(database) + RECORD


DATABASE_OF: Final = {key_of(database): database for database in range(len(PREFIXES))}
