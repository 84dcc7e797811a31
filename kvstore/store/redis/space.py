"""Where Redis' databases lie in the store, and the little that the store knows of their records.

All records of a database have one hash tag, so they are in one shard, however often shards split.
`kvstore/ports/redis/engine/layout.py` describes them all. It is not imported here, because a node without the
port loads no Redis code; a test compares the two.
"""

from __future__ import annotations

import re
from typing import Final

from kvstore.reserved import REDIS

PREFIXES: Final = tuple(b"%b{db%d}/" % (REDIS, database) for database in range(16))

KEYS: Final = b"k"
MEMBERS: Final = (b"m", b"s")
"""Followed by the id of their collection."""
DROPPED: Final = b"g"
"""Followed by the id of a collection that is gone, and whose members are still to be deleted."""
FLUSHING: Final = b"f"
"""While this record exists, the database's keys are being deleted and its commands wait."""

_DATABASES: Final = {prefix: database for database, prefix in enumerate(PREFIXES)}
_STRING: Final = 0
_ID: Final = slice(1, 9)
_KEY: Final = re.compile(b"(%b)%b" % (b"|".join(map(re.escape, PREFIXES)), KEYS))


def prefix_of(database: int) -> bytes:
    """Precedes each record of the database in the store. Pass it to the router as the key of a call."""
    return PREFIXES[database]


def database_of(key: bytes) -> int | None:
    """The database that a stored key belongs to, if any."""
    return _DATABASES.get(key[: key.find(b"/", len(REDIS)) + 1])


def is_named_key(key: bytes) -> bool:
    """Whether this record is one of a database's keys, as its clients see them."""
    return _KEY.match(key) is not None


def is_member(key: bytes) -> bool:
    """Whether this record of a database is part of a collection."""
    return key.startswith(MEMBERS, key.find(b"/", len(REDIS)) + 1)


def dropped_key(key: bytes, value: bytes) -> bytes | None:
    """The key to write, empty, when `key` is deleted. None unless it holds the header of a collection."""
    found = _KEY.match(key)
    if found is None or len(value) < _ID.stop or value[0] == _STRING:
        return None
    return found[1] + DROPPED + value[_ID]
