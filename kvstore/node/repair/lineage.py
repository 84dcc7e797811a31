"""Distinguishes replicas created before a recovery from those created after it.

Replica ids contain a counter, the *incarnation*, which rises by one with each new replica of a shard and is
inherited by its children. A recovery makes it jump. A replica from before the jump is *superseded*: it may
have writes that the recovered shard lacks, so it is never used again, and never deleted (`aside.py`).
"""

from collections.abc import Iterator
from typing import Final

from kvstore.placement import ShardMap
from kvstore.types import ShardId

UNKNOWN_MAX: Final = 1000
"""A recovery skips this many incarnations, because a lost leader may have used some that no survivor has
seen."""


def supersedes(incarnation: int, known: int) -> bool:
    """Whether `incarnation` is so far above `known`, the highest that a replica has heard of, that a recovery
    must lie between them. A replica that has missed hundreds of moves looks the same, and is put aside
    needlessly."""
    return incarnation - known >= UNKNOWN_MAX // 2


def with_ancestors(shard_map: ShardMap, shard: ShardId) -> Iterator[ShardId]:
    """Yields the shard, its parent, and so on up to a founding shard."""
    yield shard
    if (parent := shard_map.parent_of(shard)) is not None:
        yield from with_ancestors(shard_map, parent)
