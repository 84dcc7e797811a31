"""Maps keys to shards by their hash, and shards to nodes by a consistent-hash ring.

The two mappings are independent. Key to shard (`hashing`) changes only when a shard splits. Shard to nodes
(`planner`) follows the membership and is only a plan: a shard's committed Raft configuration decides where
its replicas really are. All functions are pure and give the same answer on every node.
"""

from kvstore.core.placement.hashing import SHARDS_MAX, ShardMap, hash_tag, token_of
from kvstore.core.placement.planner import Placement, plan_placement
from kvstore.core.placement.ring import Member, Ring
