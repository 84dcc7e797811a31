"""How published messages lie in the record `p` of a database.

Each write of that record holds the messages of one group of commands, in the order of their publication. A
subscriber's node follows the record's changes, so it gets a message after the writes that came before it.
"""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.store.redis.space import prefix_of

Message = tuple[bytes, bytes]
"""The channel and the payload."""

RECORD: Final = b"p"

pack: Final = msgspec.msgpack.Encoder().encode
unpack: Final = msgspec.msgpack.Decoder(list[Message]).decode


def key_of(database: int) -> bytes:
    """The store's key of the record."""
    return prefix_of(database) + RECORD
