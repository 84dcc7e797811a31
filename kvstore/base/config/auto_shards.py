"""How many shards `shards: auto` gives a cluster of a certain size."""

from typing import Final

AUTO: Final = "auto"
AUTO_SHARDS_MIN: Final = 4
"""One shard would be faster, but programs would come to rely on one order of all changes, which ends with the
first split."""
AUTO_SHARDS_MAX: Final = 1024


def shards_for(node_count: int, replication: int) -> int:
    """Return the minimum while every node could hold every shard, and else at least two shards per node."""
    if node_count <= max(3, replication):
        return AUTO_SHARDS_MIN
    return min(AUTO_SHARDS_MAX, 1 << (2 * node_count - 1).bit_length())
