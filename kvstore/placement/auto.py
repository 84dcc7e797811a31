"""The policy `shards: auto`: few shards for a small cluster, and more as nodes and data are added."""

from collections.abc import Sequence
from statistics import median_low
from typing import Final

from kvstore.base.config.auto_shards import AUTO_SHARDS_MAX, shards_for

NODE_REPLICAS_MAX: Final = 64
SHARD_BYTES_MAX: Final = 512 << 20
MEMBER_S_MIN: Final = 60.0
"""A node counts once it has been a member for this long. A split cannot be undone, so a node that is added by
mistake and removed again should not cause one."""


def auto_shards(node_count: int, replication: int, sizes: Sequence[int] = ()) -> int:
    """Return the number of shards that the policy wants, a power of two. `sizes` has the bytes of all present
    shards, or is empty if they are unknown or the shards are unequally wide.

    The median size counts, because no split separates the keys of one large hash tag."""
    count = shards_for(node_count, replication)
    if sizes and median_low(sizes) > SHARD_BYTES_MAX:
        count = max(count, 2 * len(sizes))
    most = min(AUTO_SHARDS_MAX, NODE_REPLICAS_MAX * node_count // replication)
    while count > max(most, 1):
        count //= 2
    return count
