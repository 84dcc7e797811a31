"""The format in which published messages are stored: in the record `p` of the publisher's database.

Each write of that record holds the messages of one group commit, in the order of their publication. A
subscriber's node watches the record, so it gets a message after the writes that came before it.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.store.redis.space import prefix_of

Message = tuple[bytes, bytes] | tuple[bytes, bytes, int]
"""A channel and a payload, and from feature level 3 perhaps a `Route`. A key event is stored once for both of
its channels: as its key, its name and its route."""

RECORD: Final = b"p"


class Stored(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: bytes
    payload: bytes
    route: int = 0


pack: Final = msgspec.msgpack.Encoder().encode
unpack: Final = msgspec.msgpack.Decoder(list[Stored]).decode


def key_of(database: int) -> bytes:
    """Returns the store's key of the record that holds the database's messages."""
    return prefix_of(database) + RECORD
