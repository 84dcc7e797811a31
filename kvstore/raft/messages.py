"""The inputs and outputs of a Raft core: entries, configurations, peer messages, and `Ready`.

Messages are frozen and array-like, so that msgspec can put them on the wire and validate them on arrival.
"""

import msgspec

from kvstore.types import Incarnation, LogIndex, ReplicaId, Term

NORMAL = 0
"""An entry whose payload the state machine applies."""
EMPTY = 1
"""A new leader's no-op entry (Raft 8), which also commits the entries left by older terms."""
CONFIGURATION = 2
"""An entry whose payload is an encoded `Configuration`. It takes effect when it is applied."""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A log entry. `gc=False` hides it from the garbage collector, which would otherwise scan a million
    entries per node. That is safe because an entry cannot be part of a reference cycle."""

    index: LogIndex
    term: Term
    kind: int
    payload: bytes


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The state that must survive a crash, besides the log. `commit` is a lower bound that speeds up
    recovery: it may lag behind the real commit index, but never exceeds the log written with it."""

    term: Term = Term(0)
    vote: ReplicaId | None = None
    commit: LogIndex = LogIndex(0)


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of a group. While `outgoing` is not empty the configuration is joint (thesis 4.3):
    elections and commits need a majority of `voters` and a majority of `outgoing`. All tuples are sorted."""

    voters: tuple[ReplicaId, ...] = ()
    outgoing: tuple[ReplicaId, ...] = ()
    learners: tuple[ReplicaId, ...] = ()
    learners_next: tuple[ReplicaId, ...] = ()
    """Voters of `outgoing` that become learners when the joint configuration is left."""
    newest: Incarnation = Incarnation(0)
    """The highest incarnation ever assigned in this group. An incarnation is the part of a replica's id that
    distinguishes it from earlier replicas on the same node; each new member gets a higher one."""

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def fields(self) -> tuple[object, ...]:
        """Return the fields to write to disk. `newest` is omitted while 0, to keep the stored format."""
        known = (self.voters, self.outgoing, self.learners, self.learners_next)
        return (*known, self.newest) if self.newest else known

    def members(self) -> tuple[ReplicaId, ...]:
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next}))


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True):
    """Describes a snapshot: the last entry that it covers, and the configuration at that entry."""

    index: LogIndex
    term: Term
    configuration: Configuration


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=1):
    source: ReplicaId
    target: ReplicaId
    term: Term
    """The term to be elected in; a pre-vote asks about `term` without entering it."""
    last_index: LogIndex
    last_term: Term
    is_pre_vote: bool
    is_transfer: bool
    """The leader asked for this election (TimeoutNow), so voters need not wait for its read lease to end."""
    clock_ms: int = 0
    """The shard clock (the group's replicated time) as the sender knows it, for a new leader to continue."""
    commit: LogIndex = LogIndex(0)
    commit_term: Term = Term(0)
    """The term of the sender's last committed entry; `commit` is its index. A receiver that has this entry
    learns that it is committed, which may change the configuration that decides the election."""
    clock_term: Term = Term(0)
    """The term of the leader that `clock_ms` came from."""


class VoteReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    source: ReplicaId
    target: ReplicaId
    term: Term
    is_granted: bool
    is_pre_vote: bool
    clock_ms: int = 0
    commit: LogIndex = LogIndex(0)
    commit_term: Term = Term(0)
    clock_term: Term = Term(0)
    """The term of the leader that `clock_ms` came from. All four optional fields are as in `VoteRequest`."""


class AppendRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    source: ReplicaId
    target: ReplicaId
    term: Term
    prev_index: LogIndex
    prev_term: Term
    commit: LogIndex
    round: int
    """The leader's newest confirmation round, which the reply echoes; see `Heartbeat.round`."""
    entries: tuple[Entry, ...]


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=4):
    source: ReplicaId
    target: ReplicaId
    term: Term
    index: LogIndex
    """If the append was accepted: the highest index that matches the leader's log and is synced. If it was
    rejected: its `prev_index`."""
    is_rejected: bool
    hint_index: LogIndex
    hint_term: Term
    """The term of the follower's entry at `hint_index`. After a rejection, the leader should probe next at or
    below that index. Both fields are 0 if the append was accepted."""
    round: int


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag=5):
    source: ReplicaId
    target: ReplicaId
    term: Term
    commit: LogIndex
    round: int
    """A counter that the leader raises whenever it wants its leadership confirmed. A reply that echoes round
    r proves that the follower still followed this term after r was opened (thesis 6.4). Rounds start at 1 in
    each term. A heartbeat with round 0 only delivers the commit index and gets no reply."""
    is_behind: bool = False
    """The leader has committed more than the target has acknowledged, and `commit` is capped at the
    acknowledged index. So the target is not up to date even after it has applied `commit`."""


class HeartbeatReply(msgspec.Struct, frozen=True, array_like=True, tag=6):
    source: ReplicaId
    target: ReplicaId
    term: Term
    round: int


class SnapshotOffer(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Sent when the target needs entries that the leader has compacted. The target's node fetches the
    snapshot and calls `Core.install`. The leader repeats the offer until it is acknowledged."""

    source: ReplicaId
    target: ReplicaId
    term: Term
    commit: LogIndex
    snapshot: SnapshotMeta


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Leadership transfer (thesis 3.10): the target is to campaign at once."""

    source: ReplicaId
    target: ReplicaId
    term: Term
    commit: LogIndex = LogIndex(0)
    """The leader's commit index; `commit_term` is the term of that entry. They let the target apply a
    committed membership change before it campaigns. Learning of the change later would abort its election."""
    commit_term: Term = Term(0)


Message = (
    VoteRequest
    | VoteReply
    | AppendRequest
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | SnapshotOffer
    | TimeoutNow
)


class Ready(msgspec.Struct, frozen=True):
    """Everything that the host (the code that drives a `Core`) must now do for one replica, in this order:

    1. send `messages_now`, without waiting for the disk;
    2. write `installed`, `truncate_after`, `entries` and `hard_state` as one atomic batch, and sync it; then
       call `Core.persisted(number)` and send `messages_after_sync`. If there is nothing to write, do not
       call it, and send those messages once this replica's earlier Readys are synced;
    3. apply `committed` in order, then call `Core.applied(index)`;
    4. answer each of `reads` once its index is applied, and fail `reads_lost`.

    Step 2 of successive Readys must complete in order. Step 3 need not wait for step 2 of the same Ready,
    because `committed` has only entries that this replica has already synced."""

    number: int
    hard_state: HardState | None
    installed: SnapshotMeta | None
    """A snapshot that `Core.install` accepted. The log now starts after the snapshot."""
    truncate_after: LogIndex | None
    """Stored entries above this index conflict with the leader's and are discarded before `entries` is
    written. Do not fail their proposals yet: another replica may have the same entries and still commit them.
    A proposal's outcome is known only when its index is applied."""
    entries: tuple[Entry, ...]
    messages_now: tuple[Message, ...]
    """Messages that vouch for nothing on disk: AppendRequest, Heartbeat, SnapshotOffer, TimeoutNow."""
    messages_after_sync: tuple[Message, ...]
    """Messages that vouch for state on disk: VoteRequest, VoteReply, AppendReply, HeartbeatReply."""
    committed: tuple[Entry, ...]
    reads: tuple[tuple[int, LogIndex], ...]
    """(id given to `Core.read`, read index) of each confirmed read. Serve it once that index is applied."""
    reads_lost: tuple[int, ...]
    """The ids of reads that will never be confirmed, because this replica has lost its leadership."""
    snapshots_wanted: tuple[ReplicaId, ...]
    """Peers that need a snapshot: make one and call `Core.offer_snapshot(target, meta)`."""
    entries_wanted: tuple[tuple[ReplicaId, LogIndex], ...] = ()
    """(reader, first index) of evicted entries: read some of them from the disk, and call `Core.load`. A
    request replaces the reader's earlier one."""
