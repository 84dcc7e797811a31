"""Tells a started peer where the logs of this node's voters end (`answers.py` is the other side).

A leader and a majority of its voters may end the peer's wait without the other voters. But one of those may
be a paused candidate, which still holds a vote that the peer has forgotten. So the leader first commits a
*fence*: an empty entry that it appends after the peer's start. A majority without the peer then has a longer
log than that candidate, and never votes for it.
"""

from collections.abc import Iterator
from typing import NamedTuple

from kvstore.node.moves.steps import next_incarnation
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.node.rollback.answers import logged_voters
from kvstore.raft.quorum import has_quorum
from kvstore.types import LogIndex, NodeId, ReplicaId, ShardId, Term, node_of
from kvstore.wire.rollback_messages import LogEnd, LogEndsRequest


class _Fence(NamedTuple):
    request_id: int
    term: Term
    entry_index: LogIndex


class LogEnds:
    def __init__(self, host: Host) -> None:
        self._host = host
        self._fences: dict[tuple[ShardId, NodeId], _Fence] = {}

    def for_peer(self, node: NodeId, request: LogEndsRequest) -> Iterator[LogEnd]:
        """Covers the shards that the peer names, and those in which it has a member."""
        named = set(request.shards)
        for replica in self._host.replicas.values():
            core = replica.core
            committed = core.logged_configurations()[0]
            member = next((each for each in committed.members() if node_of(each) == node), None)
            if core.me in (*committed.voters, *committed.outgoing) and (member or replica.shard in named):
                leads = core.is_leader and member and self._has_fence(replica, member, request.id)
                yield LogEnd(
                    replica.shard,
                    core.me,
                    next_incarnation(committed),
                    core.term,
                    core.log.last_term,
                    core.last_index,
                    core.configuration if leads else None,
                    core.is_waiting,
                    tuple(sorted(logged_voters(core))),
                )

    def _has_fence(self, leader: Replica, asker: ReplicaId, request_id: int) -> bool:
        """Whether a fence is committed, or none is needed. Appends one if it is missing."""
        core, key = leader.core, (leader.shard, node_of(asker))
        others = {*core.configuration.voters, *core.configuration.outgoing} - {asker}
        if not any(has_quorum(core.configuration, others - {each}) for each in others - {core.me}):
            return True  # All other voters must answer anyway, as in a group of three.
        fence = self._fences.get(key)
        if fence is not None and (fence.request_id, fence.term) == (request_id, core.term):
            return core.commit >= fence.entry_index
        if core.transfer_target is None:
            self._host.mark_dirty(leader)
            self._fences[key] = _Fence(request_id, core.term, core.propose_empty())
        return False
