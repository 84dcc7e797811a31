"""The timeouts and bounds of a Raft group. All replicas of a cluster must use the same tick settings."""

import msgspec

MIB = 1 << 20


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a `Core`. Times are in ticks; a node ticks each of its cores every 50 ms.

    For safety, a leader's read lease must be shorter than `election_ticks_min - 1` ticks. One tick is
    subtracted because a follower's first tick may come immediately after it has heard the leader."""

    election_ticks_min: int = 20
    """The time for which a replica grants no vote after its start, or after it has heard a leader. In the
    second case a leadership transfer is exempt."""
    election_ticks_max: int = 40
    """The longest election timeout. A follower campaigns when it has not heard a leader for a random time
    between the minimum and this."""
    heartbeat_ticks: int = 2
    append_bytes_max: int = MIB
    """Maximum size of one AppendRequest, unless a single entry is larger."""
    inflight_messages_max: int = 64
    """Maximum number of unacknowledged AppendRequests with entries, per peer."""
    inflight_bytes_max: int = 4 * MIB
    """Soft bound on the unacknowledged bytes per peer: the last message may exceed it."""
    uncommitted_bytes_max: int = 32 * MIB
    """The limit on a leader's uncommitted payload. A proposal that would exceed it is dropped, unless nothing
    is uncommitted. Empty and configuration entries are always accepted."""
    entry_bytes_max: int = 8 * MIB
    """Maximum size of one proposed payload."""
    committed_bytes_max: int = MIB
    """Soft bound on the committed entries in one Ready, so that a replay does not stall the event loop."""

    commit_write_entries: int = 64
    """The number of entries by which the commit index must advance before it is written for its own sake. So
    the index on disk is only a lower bound."""

    @property
    def quiescent_ticks(self) -> int:
        """How many calls of `tick` in a row a node may skip for an idle core (see `Core.try_quiesce`)."""
        return self.election_ticks_min // 2

    @property
    def queue_ticks(self) -> int:
        """How long appends may queue on a link before the leader sends fewer at a time."""
        return self.election_ticks_min // 4

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ticks < self.election_ticks_min <= self.election_ticks_max:
            raise ValueError("need 0 < heartbeat_ticks < election_ticks_min <= election_ticks_max")
