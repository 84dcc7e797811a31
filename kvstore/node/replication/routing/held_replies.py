"""Keeps the large replies to another node's writes that a full link has dropped, and sends them again.

A write cannot run again, and its reply may have the only copy of a deleted value. Held reads go first, so
that a burst of such replies does not make them time out.
"""

from operator import itemgetter

from sortedcontainers import SortedKeyList

from kvstore.base.budget import Budget
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.held_reads import POLL_S, HeldReads
from kvstore.types import NodeId
from kvstore.wire.peer import ForwardReply


class HeldReplies:
    def __init__(self, host: Host, node: NodeId, budget: Budget, reads: HeldReads) -> None:
        self._host = host
        self._node = node
        self._budget = budget
        self._reads = reads
        self._held = SortedKeyList(key=itemgetter(1))
        """Each reply with its deadline and reservation, earliest deadline first."""

    def hold(self, reply: ForwardReply, deadline: float) -> None:
        """The reply is lost if the link is down, or the budget has no room."""
        if self._reads.is_backed_up and (reservation := self._budget.take("replies", len(reply.payload))):
            if not self._held:
                self._host.runtime.call_later(POLL_S, self._poll)
            self._held.add((reply, deadline, reservation))

    def _poll(self) -> None:
        while self._held and not self._host.is_stopped:
            reply, deadline, reservation = self._held[0]
            if self._host.runtime.now() < deadline:
                if self._reads.is_backed_up or not self._reads.is_idle:
                    self._host.runtime.call_later(POLL_S, self._poll)
                    return
                self._host.frames.send_reply(self._node, reply)
            del self._held[0]
            reservation.release()
