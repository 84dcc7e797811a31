"""A short notation for the configuration of a shard."""

from kvstore.raft.messages import Configuration
from kvstore.types import NodeId, ReplicaId, ShardId

SHARD = ShardId(3)
N1, N2, N4 = NodeId("n1"), NodeId("n2"), NodeId("n4")


def group(voters: str, learners: str = "", outgoing: str = "") -> Configuration:
    """Build a configuration from strings like `"n1/1 n2/1"`."""
    return Configuration(
        voters=tuple(map(ReplicaId, sorted(voters.split()))),
        outgoing=tuple(map(ReplicaId, sorted(outgoing.split()))),
        learners=tuple(map(ReplicaId, sorted(learners.split()))),
    )


THREE = group("n1/1 n2/1 n3/1")
LEARNING = group("n1/1 n2/1 n3/1", "n1/2")
JOINT = group("n1/2 n2/1 n3/1", outgoing="n1/1 n2/1 n3/1")
SWAPPED = group("n1/2 n2/1 n3/1")
OLD, NEW, THIRD = ReplicaId("n1/1"), ReplicaId("n1/2"), ReplicaId("n1/3")
