"""Bounds the committed entries that a node has in its log, and has not applied.

A follower acknowledges an entry once it is in the log, so a slow tablet does not slow the leader down. Beyond
the bound, the follower stops taking entries. The leader sends them again later, or a snapshot if it has
compacted them. If it needs this follower for a majority, its writes wait. A follower's bound is
the log's budget of disk (`disk/maintenance.py`), if that is more than `BYTES_MAX`.

A leader's backlog is bounded by its write queue (`flow/write_queue.py`).
"""

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from kvstore.node.replication.replica import Replica
from kvstore.raft.messages import AppendRequest

BYTES_MAX: Final = 192 << 20
"""Summed over all shards. It is generous, because a snapshot costs far more than outlasting a stall."""


def is_over_bound(replica: Replica, replicas: Collection[Replica], budget_bytes: int) -> bool:
    """Each replica may always use an equal share of `BYTES_MAX`, so that one slow tablet does not stop the
    other shards. The sum can thus exceed the bound by `BYTES_MAX`."""
    if replica.unapplied_bytes * len(replicas) <= BYTES_MAX:
        return False
    return sum(each.unapplied_bytes for each in replicas) > max(BYTES_MAX, budget_bytes)


def fills_log_first(replica: Replica, is_watched: bool) -> bool:
    """Whether the replica should spend its time on receiving rather than applying: it lags, and its leader
    has committed entries that its log lacks. A majority may need that log at any moment, and receiving an
    entry costs a fraction of applying it.

    A replica with watches does so only if it also has a backlog to apply. Without one it is probably behind a
    thin link, and putting off applying would only delay its watches."""
    lag, core = replica.lag, replica.core
    is_behind = lag.is_lagging and core.last_index < lag.newest_commit and core.leader is not None
    return is_behind and (core.is_sated or not is_watched)


def emptied(append: AppendRequest, follower: Replica) -> AppendRequest:
    """An empty append at the follower's commit index, where its log matches that of every current leader. It
    still serves as a heartbeat. It is never rejected, which would make the leader resend entries at once."""
    core = follower.core
    return replace(append, prev_index=core.commit, prev_term=core.commit_term, entries=())
