"""Bounds the committed entries that a node holds in memory until they are applied.

A follower acknowledges an entry once it is in the log, so a slow tablet does not slow the leader down. Beyond
the bound, the follower stops taking entries. The leader sends them again later, or a snapshot if it has
compacted them. If it needs this follower for a majority, its writes wait.

A leader's backlog grows by the writes that time out. Beyond the bound, a leader that lags refuses large ones.
It takes small ones, because renewals and releases must enter the log even if their answers come too late.
"""

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from kvstore.core.raft.messages import AppendRequest
from kvstore.node.replication.replica import Replica

BYTES_MAX: Final = 192 << 20
"""Summed over all shards. It is generous, because a snapshot costs far more than outlasting a stall."""


def is_over_bound(replica: Replica, replicas: Collection[Replica]) -> bool:
    """Each replica may always use an equal share, so that one slow tablet does not stop the other shards.
    The sum can thus reach twice `BYTES_MAX`."""
    return (
        replica.committed_bytes * len(replicas) > BYTES_MAX
        and sum(each.committed_bytes for each in replicas) > BYTES_MAX
    )


def emptied(append: AppendRequest, follower: Replica) -> AppendRequest:
    """An empty append at the follower's commit index, where its log matches that of every current leader. It
    still serves as a heartbeat. It is never rejected, which would make the leader resend entries at once."""
    core = follower.core
    return replace(append, prev_index=core.commit, prev_term=core.commit_term, entries=())
