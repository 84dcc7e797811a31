"""How many shards `shards: auto` gives a cluster of a certain size."""

from typing import Final

AUTO: Final = "auto"
AUTO_SHARDS_MIN: Final = 4
"""A single shard would be faster. But it puts all changes into one order, and programs that came to rely on
that order would break at the first split."""
AUTO_SHARDS_MAX: Final = 1024


def shards_for(node_count: int, replication: int) -> int:
    """Return the largest power of two that does not exceed the number of nodes, doubled if some node would
    otherwise have no replica. The result stays between `AUTO_SHARDS_MIN` and `AUTO_SHARDS_MAX`.

    More shards would spread the load more evenly, but cost more than they gain, because fewer writes would
    share a log entry.

    While every node holds every shard, more shards would not reduce the load of any node, so the minimum is
    used."""
    if node_count <= replication:
        return AUTO_SHARDS_MIN
    count = 1 << (node_count.bit_length() - 1)
    if count * replication < node_count:
        count *= 2
    return max(AUTO_SHARDS_MIN, min(AUTO_SHARDS_MAX, count))
