"""The format in which published messages are stored: in the record `p` of the publisher's database.

Each write of that record holds the messages of one group commit, in the order of their publication. A
subscriber's node watches the record, so it gets a message after the writes that came before it.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.store.redis.space import prefix_of

Message = tuple[bytes, bytes]
"""A published message is its channel and its payload."""

RECORD: Final = b"p"

pack: Final = msgspec.msgpack.Encoder().encode
unpack: Final = msgspec.msgpack.Decoder(list[Message]).decode


def key_of(database: int) -> bytes:
    """Returns the store's key of the record that holds the database's messages."""
    return prefix_of(database) + RECORD
