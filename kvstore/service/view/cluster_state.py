"""The results of the operations that show or change the cluster.

These structs are sent to clients as they are, so their field names are part of the API.
"""

import msgspec

from kvstore.base.encoding.cluster_status import Behind
from kvstore.node.meta.stopping import ShardAtRisk
from kvstore.node.safety import VerifiedReplica
from kvstore.types import NodeId, ReplicaId, ShardId


class Transferred(msgspec.Struct, frozen=True):
    shard: ShardId
    to: NodeId
    leader: NodeId | None


class MoveRow(msgspec.Struct, frozen=True, omit_defaults=True):
    shard: ShardId
    source: NodeId = msgspec.field(name="from")
    to: NodeId
    homes: list[NodeId]
    """The shard's desired nodes."""
    is_done: bool = msgspec.field(name="done")
    """The shard's voters are on exactly the desired nodes."""
    warnings: list[str] = []
    """Present if the move makes the shard depend on one zone or machine."""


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
    behind: list[Behind] | msgspec.UnsetType = msgspec.UNSET
    """With `should_wait`: the nodes that are behind, if any."""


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
    feature_level: int = 0
    cluster: str | msgspec.UnsetType = msgspec.UNSET
    """The first 16 digits of the cluster's id, as in the header `KV-Cluster`."""
    writable: bool | msgspec.UnsetType = msgspec.UNSET
    """With `writable=1`: False for a standby, during a restore, and once a switchover has closed it."""
    source: str | msgspec.UnsetType = msgspec.UNSET
    """With `writable=1`, for a promoted standby: the `cluster` of its source."""
    empty: bool | msgspec.UnsetType = msgspec.UNSET
    """With `writable=1`: True for a standby until it has its first copy, and for others without keys."""


def short_id(cluster_id: str) -> str:
    """The part of a cluster's id that needs no credentials."""
    return cluster_id[:16]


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
    """Set if no replica of this shard is left. It names the shard from which this shard was split, whose
    replica is used instead. `keys` then counts all keys of that replica."""
    is_wrong: bool = msgspec.field(default=False, name="wrong")
    """The replica has differed from a majority in a comparison."""


class TornRow(msgspec.Struct, frozen=True):
    """A transaction that survives in some of its shards, but was lost in others."""

    txn: str
    done: list[ShardId]
    lost: list[ShardId]
    keys: list[str]
    """The keys that the transaction wrote in the `done` shards, as far as they are known."""
    is_certain: bool = msgspec.field(name="certain")
    """False if it is only likely that the `done` shards applied the transaction."""


class LeasesRow(msgspec.Struct, frozen=True):
    deleted_keys: int
    """Keys whose lease no longer exists."""
    revoked_leases: int
    """Leases that other shards know as ended."""
    skipped: str | None
    """Why keys and leases were not compared."""


class RecoveryRow(msgspec.Struct, frozen=True):
    shards: list[LostShardRow] = []
    unsettled: list[ShardId] = []
    """Shards that an interrupted recovery has left closed."""
    torn: list[TornRow] = []
    leases: LeasesRow | msgspec.UnsetType = msgspec.UNSET
    """Only the step `open` has it."""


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
    """The mirrors and archives that have not read all changes yet. So that they can catch up, only expired
    history was deleted."""
    cut_off: list[str] = []
    """The mirrors and archives that were behind when the history was deleted. Each needs a new full copy if
    it has missed a change."""
