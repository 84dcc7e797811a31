"""How many shards `shards: auto` gives a cluster of a certain size."""

from typing import Final

AUTO: Final = "auto"
AUTO_SHARDS_MIN: Final = 4
"""One shard would be faster, but programs would come to rely on one order of all changes, which ends with the
first split."""
AUTO_SHARDS_MAX: Final = 1024


def shards_for(node_count: int, replication: int) -> int:
    """Return the largest power of two up to the number of nodes, or twice that if a node would have no
    replica. More shards would spread more evenly, but fewer writes would share a log entry, which costs more.

    While every node holds every shard, a split relieves none of them."""
    if node_count <= replication:
        return AUTO_SHARDS_MIN
    count = 1 << (node_count.bit_length() - 1)
    if count * replication < node_count:
        count *= 2
    return max(AUTO_SHARDS_MIN, min(AUTO_SHARDS_MAX, count))
