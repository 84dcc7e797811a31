"""The feature level: what the nodes of a cluster may send and write while they run different releases.

The level is one number for the cluster and never decreases (`meta/upgrade.py` raises it). Every release that
supports a level can read everything that the level allows, so nodes can be upgraded or downgraded one by one.
`Host.post`, `Host.propose` and `LogWriter.add` refuse anything above the current level.

Ops, queries and settings declare their own level. Add each new peer message, log record or meta shard key to
`LEVELS`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from kvstore import __version__, levels
from kvstore.core.raft import messages as raft
from kvstore.core.wal import record as wal
from kvstore.core.wire import (
    audit_messages,
    boot_messages,
    link_messages,
    peer,
    scrub_messages,
    snapshot_messages,
)
from kvstore.errors import Unsupported
from kvstore.reserved import RESERVED
from kvstore.store import commands, queries

LEVEL_KEY: Final = b"level"
"""The meta shard key that holds the current level, in decimal."""
NODE_PREFIX: Final = b"node/"
PLACEMENT_PREFIX: Final = b"wish/"
SETTINGS_KEY: Final = b"settings"
"""Meta shard keys of nodes, desired placements and the settings behind them (`meta/cluster_map.py`)."""
SPLITS_KEY: Final = b"shards"
"""The meta shard key that says how many shards are wanted, and how far their splits are."""
ACCESS_KEY: Final = b"access"
"""The meta shard key of users, roles, tokens and whether authentication is on (`meta/access.py`)."""
CHANGE_READERS_KEY: Final = b"followers"
"""The meta shard key that names the change readers (`backup/change_readers.py`)."""
QUOTAS_KEY: Final = b"quotas"
"""The meta shard key of all quotas (`quotas/record.py`)."""
SUCCESSOR_KEY: Final = b"successor"
"""The meta shard key that names the cluster which has replaced this one (`meta/old_site.py`)."""
SERVED_KEY: Final = b"served"
RESTORED_KEY: Final = b"restored"
MILESTONE_KEYS: Final = (RESTORED_KEY, SERVED_KEY)
"""Meta shard keys that say by their presence what has happened to the cluster (`meta/milestones.py`)."""


class Level(NamedTuple):
    """The features that a level introduces."""

    release: str
    """The first release that supports this level."""
    messages: tuple[type, ...] = ()
    """Peer messages, and the Raft messages inside them."""
    ops: tuple[int | str, ...] = ()
    """Op codes and option names."""
    queries: tuple[str, ...] = ()
    records: tuple[type, ...] = ()
    """Log records."""
    meta_keys: tuple[bytes, ...] = ()
    """Prefixes of meta shard keys."""
    reserved: tuple[bytes, ...] = ()
    """Key prefixes that become reserved, so no user key may have them."""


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
        # Level 0 includes this key, because writing it is what raises the level.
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
    # Level 2 also introduces some fields of documents. `DocumentKind.levels_needed` lists them.
    Level(
        release="0.3.0",
        messages=(peer.ShardsSealed, peer.ForwardRedis),
        ops=commands.parts_of_level(2),
        queries=queries.names_of_level(2),
        meta_keys=(SPLITS_KEY,),
        reserved=tuple(prefix for prefix, reservation in RESERVED.items() if reservation.level == 2),
    ),
    Level(
        release="0.4.0",
        messages=(
            peer.DiskNearlyFull,
            peer.ReclaimRequest,
            peer.ReclaimReply,
            peer.ActivityRequest,
            peer.ActivityReply,
            peer.ChangeReaderSeen,
            peer.SubscribersChanged,
            peer.SubscribersRequest,
            peer.SubscribersReply,
            peer.SiblingReadiness,
            peer.MetricsRequest,
            peer.MetricsReply,
        ),
        ops=commands.parts_of_level(3),
        queries=queries.names_of_level(3),
        meta_keys=(CHANGE_READERS_KEY, QUOTAS_KEY),
        reserved=tuple(prefix for prefix, reservation in RESERVED.items() if reservation.level == 3),
    ),
    Level(
        release="0.5.0",
        messages=(
            audit_messages.AuditRequest,
            audit_messages.AuditReply,
            link_messages.LaneProbe,
            link_messages.LaneReport,
            link_messages.Relayed,
            peer.DeleteAllowance,
            peer.MasterChoice,
            peer.PublishedRequest,
            peer.PublishedReply,
            scrub_messages.ScrubRequest,
            scrub_messages.ScrubReply,
            snapshot_messages.SnapshotDamaged,
        ),
        ops=commands.parts_of_level(4),
        queries=queries.names_of_level(4),
    ),
    Level(
        release="0.6.0",
        messages=(scrub_messages.TabletNotice,),
        ops=commands.parts_of_level(5),
        queries=queries.names_of_level(5),
        meta_keys=(SUCCESSOR_KEY,),
    ),
    Level(
        release="0.7.0",
        messages=(peer.ShardReports,),
        ops=commands.parts_of_level(6),
        queries=queries.names_of_level(6),
    ),
    Level(
        release="0.8.0",
        messages=(peer.LastServed,),
        ops=commands.parts_of_level(7),
        queries=queries.names_of_level(7),
        meta_keys=MILESTONE_KEYS,
    ),
    Level(
        release="0.9.0",
        messages=(peer.HistoryAllowance, peer.LogNeeds, peer.Renewing),
        ops=commands.parts_of_level(8),
        queries=queries.names_of_level(8),
    ),
)
SUPPORTED: Final = len(LEVELS) - 1
"""The highest level that this release supports."""


def release_for(level: int) -> str:
    """Return a phrase for error messages that names the releases which support `level`."""
    return f"release {LEVELS[level].release} or later" if level < len(LEVELS) else "a later release"


class Features:
    """The cluster's level as far as this node knows. `supported` is lower only in tests that imitate an old
    release."""

    def __init__(self, supported: int = SUPPORTED) -> None:
        self.supported = supported
        self.release = __version__ if supported == SUPPORTED else LEVELS[supported].release
        self.on_rise: list[Callable[[], None]] = []
        self.level = 0
        self._bar()

    def rise(self, level: int) -> None:
        """Adopts a level that a peer or the meta shard reports, if it is higher. The handshake has already
        refused peers with a level that this release does not support."""
        if self.level < level <= self.supported:
            self.level = level
            self._bar()
            for listener in self.on_rise:
                listener()

    def _bar(self) -> None:
        above = LEVELS[self.level + 1 :]
        self.barred_messages = frozenset(each for level in above for each in level.messages)
        self.barred_ops = frozenset(each for level in above for each in level.ops)
        self.barred_queries = frozenset(each for level in above for each in level.queries)
        self.barred_records = frozenset(each for level in above for each in level.records)
        self.barred_meta_keys = tuple(each for level in above for each in level.meta_keys)
        self.bars_some = bool(above)
        self.has_short_promises = self.level >= levels.SHORT_PROMISES
        self.has_dated_messages = self.level >= levels.DATED_MESSAGES
        self.logs_outages = self.level >= levels.OUTAGES

    def has(self, level: int) -> bool:
        """Whether a feature of `kvstore.levels` may be used."""
        return self.level >= level

    def require(self, level: int, what: str) -> None:
        if not self.has(level):
            raise self.too_early(what)

    def may_send(self, message: type) -> bool:
        return message not in self.barred_messages

    def check_command(self, command: bytes, *, is_meta: bool = False) -> None:
        """Raises Unsupported if the command uses a feature above the current level."""
        if self.barred_ops and not self.barred_ops.isdisjoint(commands.parts_used(command)):
            raise self.too_early("this write")
        if is_meta and self._holds_barred_key(command):
            raise self.too_early("this record")

    def _holds_barred_key(self, command: bytes) -> bool:
        _identity, ops = commands.decode(command)
        subjects = (subject for _code, subject, *_ in ops)
        return any(isinstance(each, bytes) and each.startswith(self.barred_meta_keys) for each in subjects)

    def check_query(self, name: str) -> None:
        """Raises Unsupported if the query is above the current level, so that other nodes may not know it."""
        if name in self.barred_queries:
            raise self.too_early("this read")

    def too_early(self, what: str) -> Unsupported:
        return Unsupported(
            f"{what} needs a later feature level than the cluster's, {self.level}: {levels.ADVICE}"
        )
