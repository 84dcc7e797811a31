"""What the API may ask about the cluster. The node implements it; the tests have a small one of their own.

Answers are structs that go out as they are, so their field names are part of the contract.
"""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from kvstore.node.health import Check
from kvstore.node.moves.progress import Move
from kvstore.runtime.promises import Promise
from kvstore.types import NodeId, ReplicaId, ShardId
from kvstore.wire.bodies import RecoverBody
from kvstore.wire.node_bodies import NodeBody


class ReplicaRow(msgspec.Struct, frozen=True):
    node: NodeId
    role: str
    """leader, follower, candidate, learner or quarantined, as far as this node knows."""
    match: int | None = None
    """Highest log index known to be synced there; only the leader knows it."""


class ShardRow(msgspec.Struct, frozen=True):
    """`start` and `end` are the first and last token, 16 hex digits each; empty for the meta shard."""

    id: ShardId
    start: str
    end: str
    leader: NodeId | None
    term: int
    replicas: list[ReplicaRow]
    applied: int | None = None
    keys: int | None = None
    moves: list[Move] = []
    """Replicas that come, with those that they come for."""


class MoveRow(msgspec.Struct, frozen=True):
    shard: ShardId
    source: NodeId = msgspec.field(name="from")
    to: NodeId
    homes: list[NodeId]
    """The nodes that should have a replica."""
    is_done: bool = msgspec.field(name="done")
    """They have one, and nobody else has."""


class RebuildRow(msgspec.Struct, frozen=True):
    shard: ShardId
    node: NodeId
    replica: ReplicaId
    """The incarnation that comes in place of what was lost."""
    role: str
    """learner: it is being copied to; follower: it votes."""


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
    """Heard by the answering node within the election timeout."""
    release: str | None = None
    """None: it does not answer, and has no record."""
    troubles: list[Trouble] = []
    """What the node says of itself; empty too where it does not answer."""
    state: str = "member"
    """joining, member, draining, dead, or down: a member that does not answer."""
    replicas: int = 0
    leaders: int = 0
    """As the shards' leaders say."""


class AddedNodeRow(msgspec.Struct, frozen=True):
    id: NodeId
    state: str
    join: str
    """The command that starts the node."""
    welcome: bytes | None = None
    """For the node itself: what a member must know (`meta/joining.py`); base64 in JSON."""
    needs_token: bool = False
    """The command must be given `--token`."""


class MovesRow(msgspec.Struct, frozen=True):
    moves: int
    """Replicas that have still to go elsewhere."""


class RouteRow(msgspec.Struct, frozen=True):
    id: ShardId
    start: str
    end: str
    leader: NodeId | None
    replicas: list[NodeId]
    clock_ms: int | None = None


class RouteNode(msgspec.Struct, frozen=True, omit_defaults=True):
    id: NodeId
    client: str
    tls: bool = False
    """It takes `https://`."""


class Routes(msgspec.Struct, frozen=True):
    """`epoch` changes whenever anything a client routes by may have changed."""

    epoch: int
    shards: list[RouteRow]
    nodes: list[RouteNode]


class MovingShard(msgspec.Struct, frozen=True):
    id: ShardId
    moves: list[Move]


class ClusterRow(msgspec.Struct, frozen=True):
    name: str
    id: str | None
    meta_leader: NodeId | None
    health: str
    """ok; degraded: keys are served, but a node is down or in trouble, or the meta shard has no leader;
    unavailable: a shard of keys has no leader, or is closed by a restore or a recovery."""
    shards_without_leader: list[ShardId]
    shards: int
    nodes: int
    nodes_down: list[NodeId]
    replication: int
    node: NodeId
    """The one that answers."""
    troubles: list[Trouble] = []
    feature_level: int = 0
    """In force."""
    feature_levels: dict[NodeId, int | None] = {}
    """The highest that each node's release works at; None: it does not answer."""
    moving: list[MovingShard] = []


class LostShardRow(msgspec.Struct, frozen=True):
    """A shard without a majority of its replicas."""

    shard: ShardId
    node: NodeId | None
    """It goes on from the copy there; None: no copy is left."""
    keys: int
    silent_s: float | None
    """For how long the copy may lack what was committed; None: since its node has started."""
    aside: list[NodeId]
    """Their copies are put aside."""


class TornRow(msgspec.Struct, frozen=True):
    """A transaction of which only a part is left."""

    txn: str
    done: list[ShardId]
    lost: list[ShardId]
    keys: list[str]
    """What it has written in the shards where it is done, as far as that is known."""
    is_certain: bool = msgspec.field(name="certain")
    """False: the shards may also never have carried it out."""


class RecoveryRow(msgspec.Struct, frozen=True):
    shards: list[LostShardRow] = []
    unsettled: list[ShardId] = []
    """Shards that an earlier run has left closed."""
    torn: list[TornRow] = []


class UpgradeRow(msgspec.Struct, frozen=True):
    feature_level: int
    """In force from now on."""


class ClusterView(Protocol):
    """The answering node's knowledge. Nothing here blocks; promises may ask other nodes."""

    me: NodeId

    def epoch(self) -> int: ...

    def feature_level(self) -> int:
        """The one in force, see `features.py`."""
        ...

    def leader_of(self, shard: ShardId) -> NodeId | None:
        """The node that leads the shard as far as this one knows."""
        ...

    def client_address(self, node: NodeId) -> str | None: ...

    def routes(self) -> Routes: ...

    def nodes(self) -> Promise[list[NodeRow]]: ...

    def add_node(self, body: NodeBody, deadline: float) -> Promise[AddedNodeRow]:
        """Fails with NodeRefused, InvalidArgument, Unsupported, NotReady, NoLeader, OutcomeUnknown."""
        ...

    def drain_node(self, node: NodeId, deadline: float, *, undo: bool) -> Promise[int]:
        """Have a node emptied, or take that back; how many replicas are there.

        Fails with NodeRefused, NotFound, Unsupported, NoLeader, OutcomeUnknown."""
        ...

    def remove_node(self, node: NodeId, deadline: float, *, is_dead: bool) -> Promise[int]:
        """As `drain_node`, and then remove it."""
        ...

    def cluster(self) -> Promise[ClusterRow]: ...

    def shard_rows(self) -> Promise[list[ShardRow]]:
        """All shards, the meta shard last."""
        ...

    def liveness(self) -> list[Check]: ...

    def readiness(self) -> list[Check]: ...

    def transfer(self, shard: ShardId, to: NodeId, deadline: float) -> Promise[None]:
        """Make `to` lead the shard. Fails with NotFound, InvalidArgument (not a replica), NoLeader..."""
        ...

    def move(self, shard: ShardId, source: NodeId, target: NodeId, deadline: float) -> Promise[MoveRow]:
        """Wish the replica on `source` to go to `target`; resolved once that is written.

        Fails with NotFound, InvalidArgument, Unavailable (no majority), Unsupported, NoLeader,
        OutcomeUnknown."""
        ...

    def recover(self, step: RecoverBody, deadline: float) -> Promise[RecoveryRow]:
        """A step of `node.recovery`. Fails with InvalidArgument, NodeRefused, Unavailable, Unsupported,
        NotReady, NoLeader, OutcomeUnknown."""
        ...

    def rebuild(self, shard: ShardId, node: NodeId, deadline: float) -> Promise[RebuildRow]:
        """Replace the lost replica on `node` by a new one; resolved once that is sure to come.

        Fails with NotFound, InvalidArgument (no home, or healthy), Unavailable, NoLeader, OutcomeUnknown."""
        ...

    def upgrade(self, deadline: float) -> Promise[int]:
        """Raise the feature level to the highest that this node supports; the level in force then.

        Fails with NotUpgradable, NoLeader, OutcomeUnknown."""
        ...

    def facts(self) -> dict[str, Any]:
        """What /v1/info says about this node beyond versions and limits: engine, start, data directory."""
        ...
