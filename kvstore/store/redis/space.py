"""Defines the key prefixes of the Redis databases, and the few parts of their layout that the store needs.

All records of a database have one hash tag, so they are in one shard, however often shards split.
`kvstore/ports/redis/engine/layout.py` describes them all. It is not imported here, because a node without the
port loads no Redis code; a test compares the two.
"""

import re
from typing import Final

from kvstore.reserved import REDIS, REDIS_KEYS

PREFIXES: Final = REDIS_KEYS

KEYS: Final = b"k"
MEMBERS: Final = (b"m", b"s")
"""The prefixes of a collection's member records. The collection's id follows them."""
DROPPED: Final = b"g"
"""This prefix and an id mark a deleted collection whose members are still to be deleted."""
FLUSHING: Final = b"f"
"""While this record exists, the database's keys are being deleted and its commands wait."""
PUBLISHED: Final = b"p"
SCRIPTS: Final = b"x"
"""The prefix of the loaded scripts, in database 0."""
EVENT_SETTINGS: Final = tuple(prefix + b"e" for prefix in PREFIXES)
"""The key of each database's copy of the setting `notify-keyspace-events`."""
NAME_AT: Final = len(KEYS) + 6
"""The offset of a Redis key's name in its stored key, counted from the end of the database's prefix."""

_DATABASES: Final = {prefix: database for database, prefix in enumerate(PREFIXES)}
_STRING: Final = 0
_ID: Final = slice(1, 9)
_KEY: Final = re.compile(b"(%b)%b" % (b"|".join(map(re.escape, PREFIXES)), KEYS))


def prefix_of(database: int) -> bytes:
    """Returns the prefix of all the database's records. Routing by it finds the database's shard."""
    return PREFIXES[database]


def database_of(key: bytes) -> int | None:
    """Returns the number of the Redis database that a stored key belongs to, or None."""
    return _DATABASES.get(key[: key.find(b"/", len(REDIS)) + 1])


def is_named_key(key: bytes) -> bool:
    """Whether this record is a key that Redis clients see, rather than a member or bookkeeping."""
    return _KEY.match(key) is not None


def pack_events(version: int, flags: bytes) -> bytes:
    return b"%d %b" % (version, flags)


def unpack_events(value: bytes) -> tuple[int, bytes]:
    """Parses a stored `notify-keyspace-events` into version and flags. A malformed one gives 0, no flags."""
    found = re.fullmatch(rb"(\d{1,18}) ([Ag$lshzxtnKE]*)", value)
    return (0, b"") if found is None else (int(found[1]), found[2])


def is_member(key: bytes) -> bool:
    """Whether this record of a database is part of a collection."""
    return key.startswith(MEMBERS, key.find(b"/", len(REDIS)) + 1)


def member_prefixes(key: bytes, value: bytes) -> list[bytes]:
    """Returns the prefixes of a named key's member records, in order. A string has none."""
    dropped = dropped_key(key, value)
    if dropped is None:
        return []
    return [key[: key.find(b"/", len(REDIS)) + 1] + kind + value[_ID] for kind in MEMBERS]


def dropped_key(key: bytes, value: bytes) -> bytes | None:
    """Returns the marker key that queues a collection's members for deletion, or None for other records."""
    found = _KEY.match(key)
    if found is None or len(value) < _ID.stop or value[0] == _STRING:
        return None
    return found[1] + DROPPED + value[_ID]
