"""The messages by which nodes find out whether a data directory is an older copy (`node/rollback/`)."""

import msgspec

from kvstore.raft.messages import Configuration
from kvstore.types import Incarnation, LogIndex, Mark, ReplicaId, ShardId, Term
from kvstore.wire.link_messages import Name


class Marks(msgspec.Struct, frozen=True, array_like=True, tag=180):
    """Sent on each new link, and whenever the sender's mark has risen."""

    mine: Mark | None
    """None until the mark has risen in this process. Otherwise a peer could vouch for a waiting node by
    that node's own word."""
    yours: Mark


class LogEndsRequest(msgspec.Struct, frozen=True, array_like=True, tag=181):
    id: int
    """The same in all requests of one process. Only an answer from after its start counts."""
    mark: Mark
    told: Mark | None
    """The sender's mark as the receiver last said that it has heard it."""
    shards: tuple[ShardId, ...]
    """Those of the sender's replicas, which may have been removed without its knowing."""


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
    """The voter's configuration, if it leads the asker and has fenced off earlier campaigns."""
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
