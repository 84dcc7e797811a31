"""Derives the settings of each component of a node from the configuration."""

from kvstore.base.budget import BYTES_MAX
from kvstore.base.config import Config
from kvstore.base.config.exposure import plain_ports
from kvstore.node.disk.maintenance import MaintenanceSettings
from kvstore.node.replication.host import HostSettings
from kvstore.node.replication.limits import ReplicaLimits
from kvstore.raft import RaftSettings
from kvstore.store.format.bounds import StoreLimits
from kvstore.types import NodeId
from kvstore.wal import WalSettings
from kvstore.wire.peer import FRAME_BYTES_MAX

ENTRY_BYTES_MAX = FRAME_BYTES_MAX - (512 << 10)
"""A log entry must fit into a frame between nodes. An entry may be larger than any request, because the entry
of a Redis command holds both its writes and its reply."""


def guards_peers(config: Config, me: NodeId) -> bool:
    """Whether the peer port is closed to strangers: it requires a certificate, or is on loopback."""
    return "peer" not in plain_ports(config, config.node(me))


def wal_settings(config: Config) -> WalSettings:
    storage = config.storage
    return WalSettings(
        segment_bytes=storage.wal_segment_bytes,
        reserve_bytes=storage.reserve_bytes,
        start_free_bytes=max(2 * storage.free_bytes_min, storage.reserve_bytes),
        loaded_bytes_max=storage.wal_segment_bytes // 2,
    )


QUIET_HEARTBEATS = 5
"""The per-node heartbeats for idle shards are sent at half the rate of `timeouts.heartbeat_ms`, but at least
this many times per election timeout."""
LINK_CHECK_MS_MIN = 500
"""The shortest time between two checks of a link, so that TCP can resend a lost packet even with a short
election timeout."""
DISTANT_HEARTBEATS = 3
"""Nodes that share no shard exchange this many heartbeats per `timeouts.election_ms_max`, which is the
silence after which a node is shown as down."""


def host_settings(config: Config) -> HostSettings:
    timeouts = config.timeouts
    # The lease must end before any voter's election timeout. A voter counts whole ticks, and its first may be
    # nearly over, so subtract two ticks, and then 10 % for clock drift.
    surely_ms = (timeouts.election_ms_min - 2 * timeouts.tick_ms) * 9 // 10
    rare_ms = min(2 * timeouts.heartbeat_ms, timeouts.election_ms_min // QUIET_HEARTBEATS)
    heartbeat_ticks = max(1, max(timeouts.heartbeat_ms, rare_ms) // timeouts.tick_ms)
    distant_ticks = timeouts.election_ms_max // DISTANT_HEARTBEATS // timeouts.tick_ms
    return HostSettings(
        tick_s=timeouts.tick_ms / 1000,
        heartbeat_ticks=heartbeat_ticks,
        distant_heartbeats=max(1, distant_ticks // heartbeat_ticks),
        link_check_ticks=max(1, max(LINK_CHECK_MS_MIN, timeouts.election_ms_min // 2) // timeouts.tick_ms),
        lease_s=min(timeouts.lease_ms, surely_ms) / 1000,
        renewal_s=(timeouts.lease_ms if config.has_lease_ms else timeouts.heartbeat_ms) / 1000,
        inline_sync_s=config.storage.inline_sync_ms / 1000,
        lapse_s=(timeouts.election_ms_min + timeouts.election_ms_max) / 2000,
        disk_stalled_s=timeouts.election_ms_max / 1000,
        request_s=timeouts.request_s,
        disk_dead_s=timeouts.disk_dead_s,
    )


def maintenance_settings(config: Config) -> MaintenanceSettings:
    return MaintenanceSettings(
        free_bytes_min=config.storage.free_bytes_min,
        kept_bytes_max=config.storage.kept_log_bytes_max,
        history_yields=config.history.yields,
    )


def raft_settings(config: Config) -> RaftSettings:
    timeouts = config.timeouts
    # Our election timeout must outlast another leader's lease, which is up to 9/10 of the configured timeout.
    # Add two ticks, because ticks can come early.
    surely = -(-timeouts.election_ms_min * 9 // (10 * timeouts.tick_ms)) + 2
    election_ticks_min = max(timeouts.election_ms_min // timeouts.tick_ms, surely)
    return RaftSettings(
        election_ticks_min=election_ticks_min,
        election_ticks_max=max(timeouts.election_ms_max // timeouts.tick_ms, election_ticks_min + 1),
        heartbeat_ticks=timeouts.heartbeat_ms // timeouts.tick_ms,
        entry_bytes_max=ENTRY_BYTES_MAX,
    )


def replica_limits(config: Config) -> ReplicaLimits:
    limits = config.limits
    return ReplicaLimits(
        queue_ops_max=limits.shard_queue_ops_max,
        queue_bytes_max=limits.shard_queue_bytes_max,
        waiting_bytes_max=waiting_bytes_max(config),
        entry_commands_max=limits.entry_commands_max,
        entry_bytes_max=limits.entry_bytes_max,
    )


def waiting_bytes_max(config: Config) -> int:
    """The most bytes of writes that may wait in a queue for one shard. It equals what the shard's leader
    can hold for its next entries and as uncommitted ones."""
    return config.limits.shard_queue_bytes_max + raft_settings(config).uncommitted_bytes_max


def requests_bytes_max(config: Config) -> int:
    """The size of the node's budget. Unless it is set, it leaves room for a shard's full queue, and for all
    that the etcd port may hold."""
    limits = config.limits
    needed = max(6 * waiting_bytes_max(config), limits.answers_bytes_max * 3 // 2)
    return limits.requests_bytes_max or max(BYTES_MAX, needed)


def store_limits(config: Config) -> StoreLimits:
    sessions = config.sessions
    return StoreLimits(
        history_revisions=config.history.revisions,
        history_ms=int(config.history.minutes * 60_000),
        session_lifetime_ms=int(sessions.lifetime_s * 1000),
        session_window=sessions.window,
        sessions_bytes_max=sessions.bytes_max,
        session_share_bytes_max=max(1, sessions.bytes_max // 4),
    )
