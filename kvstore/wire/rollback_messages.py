"""The messages by which nodes find out whether a data directory is an older copy (`node/rollback/`)."""

import msgspec

from kvstore.raft.messages import Configuration
from kvstore.types import Incarnation, LogIndex, Mark, ReplicaId, ShardId, Term
from kvstore.wire.link_messages import Name


class Marks(msgspec.Struct, frozen=True, array_like=True, tag=180):
    """Sent on each new link, and whenever the sender's mark has risen."""

    mine: Mark | None
    """The sender's mark, or None until it has risen in this process. Otherwise a node that still waits could
    tell a peer its mark, and the peer would then vouch for it on that evidence alone."""
    yours: Mark


class LogEndsRequest(msgspec.Struct, frozen=True, array_like=True, tag=181):
    id: int
    """The same in all requests of one process, so that it can ignore the answers to an earlier process."""
    mark: Mark
    told: Mark | None
    """The sender's mark as the receiver last said that it has heard it."""
    shards: tuple[ShardId, ...]
    """The shards of which the sender has replicas. It may have been removed from some without knowing it."""


class LogEnd(msgspec.Struct, frozen=True, array_like=True):
    """The state of one of the sender's voters."""

    shard: ShardId
    replica: ReplicaId
    next_incarnation: Incarnation
    """This voter knows the replicas with a lower incarnation, as members or as former members."""
    term: Term
    last_term: Term
    last_index: LogIndex
    leads: Configuration | None
    """The voter's configuration, if it leads the asker's shard and has committed its fence, where one is
    needed (`node/rollback/log_ends.py`). Otherwise None."""
    is_waiting: bool
    voters: tuple[ReplicaId, ...]
    """The voters that this one's log names. The asker may have forgotten that they have joined."""


class LogEndsReply(msgspec.Struct, frozen=True, array_like=True, tag=182):
    id: int
    yours: Mark
    ends: tuple[LogEnd, ...]
    gone: tuple[Name, ...]
    """The nodes that need not be awaited: removed ones, dead ones and older copies."""
    peers: tuple[Name, ...]
    """The other nodes that the sender knows. The asker may have forgotten that they have joined."""
