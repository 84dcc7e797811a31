"""Who is in the cluster, and where each shard should be: this node's copy of the meta shard's records.

| key | value |
|---|---|
| `level` | the feature level in force, in decimal |
| `node/ID` | a `NodeRecord` as JSON |
| `wish/SHARD` | a `DesiredPlacement` as JSON; the shard in decimal |
| `settings` | `ClusterSettings` as JSON |
| `access` | users, roles and tokens: an `access.Directory` as JSON |

Others may belong to the store rather than to its nodes: these are in backups (`IN_BACKUPS`).

A record that is missing says nothing: the founders are members before they have one, and a node that was
removed keeps its record for ever. Who really holds a shard is decided by the shard's own committed
configuration; a wish only says where it should go.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from kvstore.config import Config
from kvstore.node.boot.identity import DirectoryIdentity
from kvstore.node.features import ACCESS_KEY, LEVEL_KEY, NODE_PREFIX, PLACEMENT_PREFIX, SETTINGS_KEY
from kvstore.types import NodeId, ShardId

IN_BACKUPS: Final[tuple[bytes, ...]] = (ACCESS_KEY,)
"""How keys of the meta shard begin that a backup holds. `api/restore.py` must restore each of them."""

JOINING: Final = "joining"
"""Expected, or started for the first time: gets no replicas yet."""
MEMBER: Final = "member"
DRAINING: Final = "draining"
"""Its replicas go to other nodes."""
DEAD: Final = "dead"
"""Given up, but some configuration still names it: its links and votes count until none does."""
REMOVED: Final = "removed"
"""For ever: no node of this id comes back."""


class NodeRecord(msgspec.Struct, frozen=True):
    """What is known of a node, also while it does not answer."""

    directory: str
    """Id of its data directory, in hex; empty until its first start."""
    peer: str
    client: str
    host: str
    zone: str
    weight: float
    release: str
    feature_level: int
    """The highest that its release works at."""
    state: str = MEMBER
    is_leaving: bool = False
    """To be removed once it is empty."""
    guards_peers: bool = False
    """Whoever comes to its port for nodes from another machine must show a certificate."""
    token_sha256: str = ""
    """Of its join token, until its first start."""


def is_expected(record: NodeRecord) -> bool:
    """Named by an operator, and never started yet."""
    return record.state == JOINING and not record.directory


class DesiredPlacement(msgspec.Struct, frozen=True):
    """Where a shard should be."""

    nodes: tuple[NodeId, ...] = msgspec.field(name="homes")
    """The nodes that should have a voter; the first is the preferred leader."""


class ClusterSettings(msgspec.Struct, frozen=True):
    """What placement rests on."""

    replication: int
    virtual_nodes: int


encode: Callable[[NodeRecord | DesiredPlacement | ClusterSettings], bytes] = msgspec.json.Encoder().encode
decode_node = msgspec.json.Decoder(NodeRecord).decode
decode_placement = msgspec.json.Decoder(DesiredPlacement).decode
_decode_settings = msgspec.json.Decoder(ClusterSettings).decode


def node_key(node: NodeId) -> bytes:
    return NODE_PREFIX + node.encode()


def placement_key(shard: ShardId) -> bytes:
    return PLACEMENT_PREFIX + b"%d" % shard


def announced_over(stored: bytes | None, reported: NodeRecord) -> bytes | None:
    """A node's record with what it says of itself; None: it stays as it is. Its state is the cluster's to
    decide, but who was expected has come."""
    if stored is None:
        return encode(reported)
    record = decode_node(stored)
    state = MEMBER if record.state == JOINING else record.state
    updated = replace(reported, state=state, is_leaving=record.is_leaving)
    return None if updated == record else encode(updated)


def founders(config: Config, identity: DirectoryIdentity) -> dict[NodeId, NodeRecord]:
    """What is known of the cluster's first nodes before they have written their records. `config` is what
    holds (`boot/founding.py`)."""
    proposal = identity.accepted if identity.is_member else None
    return {
        NodeId(each.id): NodeRecord(
            directory=((proposal and proposal.directory_of(NodeId(each.id))) or b"").hex(),
            peer=each.peer,
            client=each.client,
            host=each.host,
            zone=each.zone,
            weight=each.weight,
            release="",
            feature_level=0,
        )
        for each in config.nodes
    }


class ClusterMap:
    """Read it at any time and keep nothing of it: `on_change` is called after each change, on the loop."""

    def __init__(self, founders: Mapping[NodeId, NodeRecord], settings: ClusterSettings) -> None:
        self.nodes: dict[NodeId, NodeRecord] = dict(founders)
        """All that ever were in the cluster, the removed ones too."""
        self.desired_placements: dict[ShardId, DesiredPlacement] = {}
        self.settings = settings
        self.level = 0
        """The feature level in force."""
        self.access = b""
        """As the record has it; empty: there is none."""
        self.revision = 0
        """Of the meta shard, up to which this copy is complete."""
        self.on_change: list[Callable[[], None]] = []

    def present(self) -> list[NodeId]:
        """Whoever is not removed, sorted."""
        return sorted(node for node, record in self.nodes.items() if record.state != REMOVED)

    def running(self) -> list[NodeId]:
        """As `present`, without those that are expected and were never started."""
        return [node for node in self.present() if not is_expected(self.nodes[node])]

    def has_removed(self, node: NodeId) -> bool:
        return node in self.nodes and self.nodes[node].state == REMOVED

    def going(self) -> list[NodeId]:
        """Whoever is to be removed and is not yet."""
        return [node for node in self.present() if self.nodes[node].is_leaving]

    def take(self, rows: Iterable[tuple[bytes, bytes | None]], revision: int) -> None:
        """Take over records of the meta shard as they are at `revision`; None: deleted."""
        before = dict(self.nodes), dict(self.desired_placements), self.settings, self.level, self.access
        for key, value in rows:
            self._take(key, value)
        self.revision = revision
        if before != (self.nodes, self.desired_placements, self.settings, self.level, self.access):
            for callback in list(self.on_change):
                callback()

    def _take(self, key: bytes, value: bytes | None) -> None:
        if key.startswith(PLACEMENT_PREFIX):
            shard = ShardId(int(key.removeprefix(PLACEMENT_PREFIX)))
            if value is None:
                self.desired_placements.pop(shard, None)
            else:
                self.desired_placements[shard] = decode_placement(value)
        elif value is None:
            return
        elif key.startswith(NODE_PREFIX):
            self.nodes[NodeId(key.removeprefix(NODE_PREFIX).decode())] = decode_node(value)
        elif key == SETTINGS_KEY:
            self.settings = _decode_settings(value)
        elif key == LEVEL_KEY:
            self.level = int(value)
        elif key == ACCESS_KEY:
            self.access = value

    def rows(self) -> list[tuple[bytes, bytes]]:
        """What `take` needs to build this copy again."""
        access = [(ACCESS_KEY, self.access)] if self.access else []
        return [
            *access,
            *((node_key(node), encode(record)) for node, record in sorted(self.nodes.items())),
            *(
                (placement_key(shard), encode(placement))
                for shard, placement in sorted(self.desired_placements.items())
            ),
            (SETTINGS_KEY, encode(self.settings)),
            (LEVEL_KEY, b"%d" % self.level),
        ]
