"""Handles rebuild requests: a lost replica is replaced by a new, empty one on the same node.

The request only adds the learner; `driver.py` continues as for any move. This module also receives quarantine
notices, by which a node reports a damaged replica. The leader then stops counting that replica's
acknowledgements.
"""

import logging
from typing import Final, NamedTuple

from kvstore.base.runtime.protocols import Lane
from kvstore.errors import BY_CODE, KvError, NoLeader, OutcomeUnknown
from kvstore.node.moves.driver import LeaderView, Moves
from kvstore.node.moves.orphans import Orphans
from kvstore.node.moves.steps import replacement
from kvstore.node.replication.host import Host
from kvstore.node.replication.pending_requests import PendingRequests
from kvstore.types import NodeId, ReplicaId, ShardId, node_of
from kvstore.wire import peer

log = logging.getLogger(__name__)

ASK_S: Final = 1.0
FIRST_PAUSE_S: Final = 10.0
LONGEST_PAUSE_S: Final = 3600.0
"""The pause between two automatic rebuilds of a shard on this node doubles up to this. Twice this time
without a rebuild resets it."""


class _Rebuild(NamedTuple):
    lost: ReplicaId
    asked_at: float
    pause_s: float


class Rebuilds:
    """Starts rebuilds of shards that this node leads, and forwards other requests to the shard's leader."""

    def __init__(self, host: Host, moves: Moves, orphans: Orphans) -> None:
        self._host = host
        self._moves = moves
        self._orphans = orphans
        self._pending = PendingRequests[peer.RebuildReply]()
        self._latest: dict[ShardId, _Rebuild] = {}
        """The latest rebuild that this node has asked for, of its own replica of each shard."""
        host.register(
            {
                peer.RebuildRequest: self._on_request,
                peer.RebuildReply: self._pending.on_reply,
                peer.QuarantineNotice: self.on_notice,
            }
        )

    def why_wait(self, shard: ShardId, lost: ReplicaId) -> str:
        """Say why this node's replica should not be rebuilt unasked yet, or return "". A disk that damages
        every copy must not keep the other nodes sending snapshots."""
        last = self._latest.get(shard)
        if last is None or last.lost == lost or self._host.runtime.now() >= last.asked_at + last.pause_s:
            return ""
        return f"it was just rebuilt, so its next rebuild waits up to {last.pause_s:.0f} s"

    def _note_asked(self, shard: ShardId, lost: ReplicaId) -> None:
        last, now, pause_s = self._latest.get(shard), self._host.runtime.now(), FIRST_PAUSE_S
        if last is not None and now < last.asked_at + 2 * LONGEST_PAUSE_S:
            pause_s = last.pause_s if last.lost == lost else min(2 * last.pause_s, LONGEST_PAUSE_S)
        self._latest[shard] = _Rebuild(lost, now, pause_s)

    async def ask(self, leader: NodeId, shard: ShardId, lost: ReplicaId) -> ReplicaId:
        """Ask the leader to replace `lost`. Returns the new replica's id, possibly before it commits.

        Raises: as `steps.replacement`; OutcomeUnknown on a timeout. A retry is safe."""
        if node_of(lost) == self._host.me:
            self._note_asked(shard, lost)
        if leader == self._host.me:
            return self.begin(shard, lost)
        silence = OutcomeUnknown(f"leader {leader} did not answer; asking again is safe")
        number, answered = self._pending.expect(self._host.runtime, ASK_S, silence)
        self._host.post(leader, Lane.CONTROL, peer.RebuildRequest(number, shard, lost))
        reply = await answered
        if reply.replica is None:
            raise BY_CODE.get(reply.error or "", OutcomeUnknown)(reply.detail)
        return reply.replica

    def _on_request(self, node: NodeId, request: peer.RebuildRequest) -> None:
        try:
            successor = self.begin(request.shard, request.lost)
        except KvError as error:
            reply = peer.RebuildReply(request.id, None, error.code, error.detail[:1000])
        else:
            reply = peer.RebuildReply(request.id, successor, None, "")
        self._host.post(node, Lane.CONTROL, reply)

    def begin(self, shard: ShardId, lost: ReplicaId) -> ReplicaId:
        """On the leader: propose the learner that will replace `lost`, unless it exists already.

        Raises: as `steps.replacement`; NoLeader if this node does not lead the shard."""
        replica = self._host.replicas.get(shard)
        if replica is None or replica.led_term is None:
            raise NoLeader(f"{self._host.me} does not lead shard {shard}", retry_after=1)
        successor, change = replacement(replica.core.configuration, lost, LeaderView(self._moves, replica))
        if change is not None:
            self._moves.propose(replica, change)
            log.info("shard=%d replica=%s is lost, %s replaces it", shard, lost, successor)
        return successor

    def on_notice(self, node: NodeId, notice: peer.QuarantineNotice) -> None:
        """Ignore a damaged replica's acknowledgements, and have it destroyed if it is no longer a member."""
        shard, damaged = notice.shard, notice.replica
        if node_of(damaged) != node:
            return
        self._moves.notice(shard, damaged)
        replica = self._host.replicas.get(shard)
        if replica is None:
            return
        replica.peer_damaged(damaged)
        self._host.mark_dirty(replica)
        self._orphans.destroy_if_orphan(node, shard, damaged)
