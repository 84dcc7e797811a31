"""The feature level: what nodes of this cluster may send and write while two releases run in it.

The level is one number for the whole cluster, and it never falls. Every release that works at a level can
read all that the level allows, so that a node may be renewed, or taken back, while the others go on.
Whoever adds a peer message, an op, an option, a query, a log record or a key of the meta shard enters it in
`LEVELS`: what is not in force yet does not leave this node (`Host.post`, `Host.propose`, `LogWriter.add`).

How the level is raised is in `upgrade.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore import __version__
from kvstore.errors import Unsupported
from kvstore.raft import messages as raft
from kvstore.reserved import RESERVED
from kvstore.store import commands, queries
from kvstore.wal import record as wal
from kvstore.wire import boot_messages, peer, snapshot_messages

LEVEL_KEY: Final = b"level"
"""In the meta shard: the level in force, in decimal."""
NODE_PREFIX: Final = b"node/"
PLACEMENT_PREFIX: Final = b"wish/"
SETTINGS_KEY: Final = b"settings"
"""In the meta shard: nodes, where shards should be, and what that rests on (`meta/cluster_map.py`)."""
ACCESS_KEY: Final = b"access"
"""In the meta shard: users, roles and tokens, and whether requests need a name (`meta/access.py`)."""


class Level(NamedTuple):
    """What may be used from this level on."""

    release: str
    """The first release that works at this level."""
    messages: tuple[type, ...] = ()
    """Peer messages, and Raft's inside of them."""
    ops: tuple[int | str, ...] = ()
    """Codes of ops, and names of their options."""
    queries: tuple[str, ...] = ()
    records: tuple[type, ...] = ()
    """Of the log."""
    meta_keys: tuple[bytes, ...] = ()
    """How keys of the meta shard begin."""
    reserved: tuple[bytes, ...] = ()
    """How keys of users must not begin: the cluster or its own clients keep something there."""


LEVELS: Final = (
    Level(
        release="0.1.0",
        messages=(
            peer.Hello,
            peer.NodeHeartbeat,
            peer.NodeHeartbeatReply,
            peer.RaftMessages,
            peer.ForwardWrite,
            peer.ForwardRead,
            peer.ForwardReply,
            peer.IndexRequest,
            peer.IndexReply,
            peer.AddressBook,
            peer.QuarantineNotice,
            boot_messages.BootState,
            snapshot_messages.SnapshotManifestRequest,
            snapshot_messages.SnapshotManifest,
            snapshot_messages.SnapshotChunkRequest,
            snapshot_messages.SnapshotChunk,
            snapshot_messages.SnapshotGone,
            peer.Refusal,
            peer.StatusRequest,
            peer.StatusReply,
            peer.TransferRequest,
            peer.RebuildRequest,
            peer.RebuildReply,
            peer.CreateReplica,
            peer.CreateRefused,
            peer.DestroyReplica,
            peer.ForwardWait,
            raft.VoteRequest,
            raft.VoteReply,
            raft.AppendRequest,
            raft.AppendReply,
            raft.Heartbeat,
            raft.HeartbeatReply,
            raft.SnapshotOffer,
            raft.TimeoutNow,
        ),
        ops=commands.parts_of_level(0),
        queries=queries.names_of_level(0),
        records=(
            wal.Entries,
            wal.HardStateRecord,
            wal.Truncate,
            wal.SnapshotInstalled,
            wal.ShardCreated,
            wal.ShardDestroyed,
            wal.Quarantined,
            wal.Relocated,
            wal.ClockRecord,
            wal.Inventory,
        ),
        # Written by who raises the level, when every node has pledged the next one.
        meta_keys=(LEVEL_KEY,),
    ),
    Level(
        release="0.2.0",
        messages=(
            peer.MembershipQuestion,
            peer.NodeRemoved,
            peer.CopiesRequest,
            peer.CopiesReply,
            peer.TakeCopy,
            peer.CopyTaken,
            peer.ForwardCached,
        ),
        ops=commands.parts_of_level(1),
        queries=queries.names_of_level(1),
        meta_keys=(NODE_PREFIX, PLACEMENT_PREFIX, SETTINGS_KEY, ACCESS_KEY),
        reserved=tuple(prefix for prefix, reservation in RESERVED.items() if reservation.level == 1),
    ),
)
SUPPORTED: Final = len(LEVELS) - 1
"""The highest level that this release works at."""


def release_for(level: int) -> str:
    """Which releases work at `level`, for people."""
    return f"release {LEVELS[level].release} or later" if level < len(LEVELS) else "a later release"


class Features:
    """The level in force, as far as this node knows, and what may not be used at it.

    `supported` is below `SUPPORTED` only where a test plays an earlier release."""

    def __init__(self, supported: int = SUPPORTED) -> None:
        self.supported = supported
        self.release = __version__ if supported == SUPPORTED else LEVELS[supported].release
        self.on_rise: list[Callable[[], None]] = []
        self.level = 0
        self._bar()

    def rise(self, level: int) -> None:
        """Somebody says that `level` is in force. It never falls, so the highest word is the newest. Who
        speaks of one that this release does not support is refused before (`handshake.py`)."""
        if self.level < level <= self.supported:
            self.level = level
            self._bar()
            for listener in self.on_rise:
                listener()

    def _bar(self) -> None:
        above = LEVELS[self.level + 1 :]
        self.messages = frozenset(each for level in above for each in level.messages)
        self.ops = frozenset(each for level in above for each in level.ops)
        self.queries = frozenset(each for level in above for each in level.queries)
        self.records = frozenset(each for level in above for each in level.records)
        self.meta_keys = tuple(each for level in above for each in level.meta_keys)
        """All of these: not to be used yet."""
        self.bars_some = bool(above)

    @property
    def may_move(self) -> bool:
        """Whether replicas may come to other nodes, and leave them."""
        return PLACEMENT_PREFIX not in self.meta_keys

    def check_command(self, command: bytes, *, is_meta: bool = False) -> None:
        """Raises: Unsupported, if the command holds what is not in force yet."""
        if self.ops and not self.ops.isdisjoint(commands.parts_used(command)):
            raise self._too_early("this write")
        if is_meta and self._holds_barred_key(command):
            raise self._too_early("this record")

    def _holds_barred_key(self, command: bytes) -> bool:
        _identity, ops = commands.decode(command)
        subjects = (subject for _code, subject, *_ in ops)
        return any(isinstance(each, bytes) and each.startswith(self.meta_keys) for each in subjects)

    def check_query(self, name: str) -> None:
        """Raises: Unsupported, if another node may not know such a query."""
        if name in self.queries:
            raise self._too_early("this read")

    def _too_early(self, what: str) -> Unsupported:
        return Unsupported(
            f"{what} needs a later feature level than the cluster's, {self.level}: once all nodes are "
            "renewed, run `kvctl cluster upgrade`"
        )
