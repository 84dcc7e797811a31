"""Maps keys to shards by their hash, and shards to nodes by a consistent-hash ring.

The two mappings are independent. Key to shard (`hashing`) changes only when a shard splits. Shard to nodes
(`planner`) follows the membership and is only a plan: a shard's committed Raft configuration decides where
its replicas really are. All functions are pure and give the same answer on every node.
"""

from typing import TYPE_CHECKING

from kvstore.placement.hashing import (
    SHARDS_MAX,
    ShardMap,
    hash_tag,
    tagged_prefix,
    tagged_prefix_between,
    token_of,
    turn_key,
)

if TYPE_CHECKING:
    from kvstore.placement.planner import Placement, plan_placement
    from kvstore.placement.ring import Member, Ring
else:

    def __getattr__(name):
        """Clients need only `hashing`, and start a fifth faster without the rest."""
        if name not in ("Placement", "plan_placement", "Member", "Ring"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from kvstore.placement import planner, ring

        return getattr(ring if name in ("Member", "Ring") else planner, name)
