"""Where Redis' databases lie in the store.

All records of a database have one hash tag, so they are in one shard, however often shards split.
"""

from __future__ import annotations

from typing import Final

from kvstore.reserved import REDIS

PREFIXES: Final = tuple(b"%b{db%d}/" % (REDIS, database) for database in range(16))


def prefix_of(database: int) -> bytes:
    """Precedes each record of the database in the store. Pass it to the router as the key of a call."""
    return PREFIXES[database]
