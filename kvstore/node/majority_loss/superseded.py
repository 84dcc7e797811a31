"""Takes old replicas out of service that a recovery has replaced (`repair/lineage.py`) without knowing that
they still existed.

A single such replica hears no leader, and is found as an orphan. But several can form a majority, and would
serve the old data beside the recovered shard. So the leader of a recovered shard sends its replica's id,
which reveals the recovery, to every node that connects to it. It uses a `MembershipQuestion` for that.
"""

import logging
from typing import Final

from kvstore.node.moves.hosting import Hosting
from kvstore.node.repair.lineage import supersedes, with_ancestors
from kvstore.node.replication.host import Host
from kvstore.placement import ShardMap
from kvstore.types import NodeId, incarnation_of
from kvstore.wire import peer

log = logging.getLogger(__name__)

TELL_S: Final = 1.0
TELL_COUNT: Final = 10
"""The message is repeated, because the other node may still be opening its replicas."""


class Superseded:
    def __init__(self, host: Host, hosting: Hosting, shard_map: ShardMap) -> None:
        self._host = host
        self._hosting = hosting
        self._shard_map = shard_map
        self._left: dict[NodeId, int] = {}
        """How many more times the message is to be sent to each node."""

    def greet(self, node: NodeId) -> None:
        is_under_way = node in self._left
        self._left[node] = TELL_COUNT
        if not is_under_way:
            self._tell(node)

    def _tell(self, node: NodeId) -> None:
        host = self._host
        self._left[node] -= 1
        if host.is_stopped or self._left[node] < 0:
            del self._left[node]
            return
        for shard, replica in host.replicas.items():
            if (
                replica.led_term is not None
                and supersedes(replica.incarnation, 0)
                and not replica.may_be_sealed
            ):
                host.send_control(node, peer.MembershipQuestion(shard, replica.me))
        host.runtime.call_later(TELL_S, self._tell, node)

    def on_question(self, question: peer.MembershipQuestion) -> None:
        theirs = incarnation_of(question.replica)
        if not supersedes(theirs, 0) or not self._hosting.is_open:
            return
        for shard, replica in sorted(self._host.replicas.items()):
            known = max(replica.incarnation, replica.core.configuration.newest)
            if supersedes(theirs, known) and question.shard in with_ancestors(self._shard_map, shard):
                log.warning("shard=%d replica=%s is superseded by %s", shard, replica.me, question.replica)
                self._hosting.destroy((shard, replica.incarnation), puts_aside=True)
