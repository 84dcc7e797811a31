"""A cluster file, and the proposal that founds its cluster."""

from kvstore.types import META_SHARD, NodeId, ReplicaId, ShardId
from kvstore.wire.boot_messages import Ballot, Directory, Proposal, ShardPlan

TEXT = """
cluster: demo
replication: 3
shards: 2
virtual_nodes: 64
nodes:
  - {id: n1, client: "n1:1", peer: "n1:2", host: h1, zone: a}
  - {id: n2, client: "n2:1", peer: "n2:2", host: h2, weight: 2}
  - {id: n3, client: "n3:1", peer: "n3:2", host: h3}
"""
MEMBERS = tuple(NodeId(name) for name in ("n1", "n2", "n3"))
VOTERS = tuple(ReplicaId(f"{name}/1") for name in MEMBERS)
PROPOSAL = Proposal(
    Ballot(1, b"n" * 16),
    b"c" * 16,
    b"hash",
    tuple(ShardPlan(shard, VOTERS) for shard in (ShardId(0), ShardId(1), META_SHARD)),
    tuple(Directory(name, b"d" * 16) for name in MEMBERS),
)
