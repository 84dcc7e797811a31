"""The ballots, the proposals and the single message of the agreement that founds a cluster at first boot.

The same structs are stored in the identity file (`node/boot/identity.py`) and sent between nodes. A message
is a copy of its sender's durable state, so it may safely arrive late, twice or never. The protocol is in
`node/boot/agreement.py`.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from kvstore.types import NodeId, ReplicaId, ShardId

EMPTY = 0
"""Nothing is agreed. The node may have promised a ballot."""
PROPOSED = 1
"""The node has accepted a proposal on disk, but may not vote or serve yet."""
MEMBER = 2
"""The cluster exists, and this node is part of it."""
REMOVED = 3
"""The node was removed from the cluster. Its directory keeps this stage, so it never counts as empty."""

STAGE_NAMES = ("empty", "proposed", "member", "removed")

type Id16 = Annotated[bytes, Meta(min_length=16, max_length=16)]


class Ballot(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Orders the attempts to agree, like a Paxos ballot. The random nonce tells apart attempts that have the
    same round number because the coordinator restarted."""

    round: Annotated[int, Meta(ge=0)] = 0
    nonce: Annotated[bytes, Meta(max_length=16)] = b""


class ShardPlan(msgspec.Struct, frozen=True, array_like=True):
    """The initial voters of one shard, which may be the meta shard."""

    shard: ShardId
    voters: tuple[ReplicaId, ...]


class Directory(msgspec.Struct, frozen=True, array_like=True):
    """Identifies the data directory that a founding node had when it promised a ballot. A wiped disk gets a
    new id."""

    node: NodeId
    id: Id16


class Proposal(msgspec.Struct, frozen=True, array_like=True):
    """A proposed cluster. It is founded only if every directory that it names accepts it."""

    ballot: Ballot
    cluster_id: Id16
    config_hash: bytes
    plan: tuple[ShardPlan, ...]
    directories: tuple[Directory, ...]
    level: Annotated[int, Meta(ge=0)] = 0
    """The feature level that the cluster is founded at. A node that is already a member keeps this field up
    to date with the cluster's current level."""
    zones_first: bool = False
    """The first value of `ClusterSettings.zones_first`."""
    admin_token_hash: str = ""
    """The setting of that name."""

    def directory_of(self, node: NodeId) -> bytes | None:
        return next((each.id for each in self.directories if each.node == node), None)


class BootState(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """A node's durable state in the first-boot agreement."""

    node: NodeId
    directory: Id16
    stage: Annotated[int, Meta(ge=EMPTY, le=REMOVED)]
    facts: dict[str, str]
    """The sender's values from cluster.yaml, so that an error can name the setting that differs."""
    promised: Ballot
    accepted: Proposal | None
    knows_you: bool = False
    """Set only by members: the cluster has a node with the receiver's id."""
    supported: Annotated[int, Meta(ge=0)] = 0
    """The highest feature level that the sender's release supports."""
