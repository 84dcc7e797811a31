"""The results of the operations that show or change the cluster.

These structs are sent to clients as they are, so their field names are part of the API.
"""

from __future__ import annotations

import msgspec

from kvstore.node.meta.stopping import ShardAtRisk
from kvstore.node.moves.progress import Move
from kvstore.node.scrub.comparison import VerifiedReplica
from kvstore.types import NodeId, ReplicaId, ShardId


class ReplicaRow(msgspec.Struct, frozen=True):
    node: NodeId
    role: str
    """leader, follower, candidate, learner or quarantined, as far as the answering node knows."""
    match: int | None = None
    """The highest log index that the shard's leader knows to be synced on this replica."""


class ShardRow(msgspec.Struct, frozen=True):
    """The state of one shard. `start` and `end` are its first and last hash token in hexadecimal, and are
    empty for the meta shard."""

    id: ShardId
    start: str
    end: str
    leader: NodeId | None
    term: int
    replicas: list[ReplicaRow]
    applied: int | None = None
    keys: int | None = None
    moves: list[Move] = []
    """The replicas that are being added, each with the replica that it replaces."""


class Transferred(msgspec.Struct, frozen=True):
    shard: ShardId
    to: NodeId
    leader: NodeId | None


class MoveRow(msgspec.Struct, frozen=True):
    shard: ShardId
    source: NodeId = msgspec.field(name="from")
    to: NodeId
    homes: list[NodeId]
    """The shard's desired nodes."""
    is_done: bool = msgspec.field(name="done")
    """The shard's voters are on exactly the desired nodes."""


class RebuildRow(msgspec.Struct, frozen=True):
    shard: ShardId
    node: NodeId
    replica: ReplicaId
    """The new replica that replaces the lost one."""
    role: str
    """`learner` while the new replica is being copied, `follower` once it votes."""


class VerifyRow(msgspec.Struct, frozen=True):
    shard: ShardId
    run: int
    """While `replicas` is null, repeat the request with this number, at any node and within 20 s."""
    replicas: list[VerifiedReplica] | None


class Trouble(msgspec.Struct, frozen=True):
    """A check of `/readyz` that fails or warns on a node."""

    node: NodeId
    name: str
    detail: str


class NodeRow(msgspec.Struct, frozen=True):
    id: NodeId
    client: str
    peer: str
    host: str
    zone: str
    weight: float
    up: bool
    """Whether the answering node is connected to this node and has had a heartbeat from it within the
    election timeout. The answering node itself is always up."""
    release: str | None = None
    """The release that the node runs. None if the node does not answer and its record names no release."""
    troubles: list[Trouble] = []
    """The checks that fail or warn on the node. Empty if it does not answer."""
    state: str = "member"
    """joining, member, draining, dead, down for a member that does not answer, or degraded for one of
    which only some cores do."""
    replicas: int = 0
    leaders: int = 0
    """How many shards the node leads. Like `replicas`, this is counted from the reports of the leaders."""
    cores: list[NodeRow] | msgspec.UnsetType = msgspec.UNSET
    """The single nodes of a machine that runs several, with the main node first. The other fields then
    describe the whole machine, which is up while any of them is."""


class AddedNodeRow(msgspec.Struct, frozen=True):
    id: NodeId
    state: str
    join: str
    """The command that starts the node."""
    welcome: bytes | None = None
    """Only for the joining node: the cluster state that it starts from (`node/meta/joining.py`)."""
    needs_token: bool = False
    """Authentication is on, so the command also needs `--token`."""


class MovesRow(msgspec.Struct, frozen=True):
    moves: int
    """How many replicas have yet to move off the node."""


class CanStopRow(msgspec.Struct, frozen=True):
    node: NodeId
    can_stop: bool
    should_wait: bool
    """Whether some shard is at risk for a temporary reason, so that it is worth asking again."""
    shards: list[ShardAtRisk]


class RouteRow(msgspec.Struct, frozen=True):
    id: ShardId
    start: str
    end: str
    leader: NodeId | None
    """Where to send requests. For a shard that a split has made, this is a guess while no leader is known."""
    replicas: list[NodeId]
    clock_ms: int | None = None


class RouteNode(msgspec.Struct, frozen=True, omit_defaults=True):
    id: NodeId
    client: str
    tls: bool = False
    """The node accepts `https://`."""
    resp: str = ""
    """The address of the node's Redis port, if it has one."""


class Routes(msgspec.Struct, frozen=True):
    """The routing table. `epoch` changes whenever the table may have changed."""

    epoch: int
    shards: list[RouteRow]
    nodes: list[RouteNode]


class MovingShard(msgspec.Struct, frozen=True):
    id: ShardId
    moves: list[Move]


class StandbyRow(msgspec.Struct, frozen=True):
    source: str
    """The name of the mirrored cluster."""
    cut_ms: int | None
    """The standby has every write that the source acknowledged before this Unix time. None until the first
    copy has ended."""
    lag_s: float | None
    """The time since `cut_ms`, by the answering node's clock."""


class ClusterRow(msgspec.Struct, frozen=True):
    name: str
    id: str | None
    meta_leader: NodeId | None
    health: str
    """`ok`; `degraded` if keys are served, but a node is down or reports trouble, or the meta shard has no
    leader; `unavailable` if a shard of keys has no leader, or is closed by a restore or a recovery."""
    shards_without_leader: list[ShardId]
    shards: int
    nodes: int
    nodes_down: list[NodeId]
    """The machines that are down. If only some cores of a machine are, they are listed in `troubles`
    instead."""
    replication: int
    node: NodeId
    """The answering node."""
    troubles: list[Trouble] = []
    feature_level: int = 0
    """The cluster's current feature level."""
    feature_levels: dict[NodeId, int | None] = {}
    """The highest level that each node's release supports; None if the node does not answer."""
    moving: list[MovingShard] = []
    resizing: bool = False
    """Shards are yet to be split, or a shard does not have `replication` voters."""
    shards_wanted: int = 0
    """The number of shards at which splitting ends."""
    shards_auto: bool = False
    """`shards_wanted` grows with the nodes and the data."""
    splitting: list[ShardId] = []
    """The shards whose split is under way."""
    waiting: list[str] = []
    """What the splits wait for."""
    replication_pending: list[ShardId] = []
    """The shards that have no leader, or another number of voters than `replication`."""
    standby: StandbyRow | msgspec.UnsetType = msgspec.UNSET
    """Present while the cluster is a standby, which refuses writes."""


class LostShardRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """A shard without a majority of its replicas."""

    shard: ShardId
    node: NodeId | None
    """The node from whose surviving replica the shard continues; None if no replica is left."""
    keys: int
    silent_s: float | None
    """The seconds since the surviving replica last heard from a leader. It may lack the writes of that time.
    None if it has heard no leader since its node started."""
    aside: list[NodeId]
    """The nodes whose surviving replicas are not used, but saved on their disks for the operator."""
    ancestor: ShardId | None = None
    """The shard from before a split whose replica is used, if none of this shard is left. `keys` counts all
    keys of that replica."""


class TornRow(msgspec.Struct, frozen=True):
    """A transaction that survives in some of its shards, but was lost in others."""

    txn: str
    done: list[ShardId]
    lost: list[ShardId]
    keys: list[str]
    """The keys that the transaction wrote in the `done` shards, as far as they are known."""
    is_certain: bool = msgspec.field(name="certain")
    """False if it is only likely that the `done` shards applied the transaction."""


class RecoveryRow(msgspec.Struct, frozen=True):
    shards: list[LostShardRow] = []
    unsettled: list[ShardId] = []
    """Shards that an interrupted recovery has left closed."""
    torn: list[TornRow] = []


class UpgradeRow(msgspec.Struct, frozen=True):
    feature_level: int


class ReclaimedNodeRow(msgspec.Struct, frozen=True):
    node: NodeId
    freed_bytes: int | None = None
    """How much smaller the node's tablets and log have become. None if that is not known."""
    used_bytes: int | None = None
    free_bytes: int | None = None
    is_full: bool | None = msgspec.field(default=None, name="full")
    """Whether the disk still has less than `storage.free_bytes_min` free."""
    problem: str | None = None
    """Why the node may not have freed all that it can."""


class KeptHistoryRow(msgspec.Struct, frozen=True):
    shard: ShardId
    reason: str


class ReclaimRow(msgspec.Struct, frozen=True):
    freed_bytes: int
    nodes: list[ReclaimedNodeRow]
    kept: list[KeptHistoryRow]
    """The shards whose history could not be deleted."""
    spared: list[str] = []
    """The mirrors and archives that are behind. For their sake only expired history was deleted."""
    cut_off: list[str] = []
    """The mirrors and archives that were behind when the history was deleted. Each needs a new full copy if
    it has missed a change."""
