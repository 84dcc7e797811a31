"""Removes replicas that are no longer members of their group.

A replica that hears no leader asks the nodes of its shard whether it is still a member. The notices of a
damaged replica count as that question. Only the shard's leader may order the end of a replica, by its
incarnation; silence or an outdated map never ends one. The leader does so if

1. the configuration in force there is not joint and does not name the replica;
2. one more entry, proposed after that and after the question, was committed.

The entry proves two things. This is the present leader, not an earlier one whose configuration may be older
than the replica. And a majority has on disk that the change is committed. Until then the others might need
the vote of the replica that has left, if this leader died.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, Final

from kvstore.node.moves.driver import DesiredNodesOf
from kvstore.node.moves.steps import is_left_out
from kvstore.node.replication.calls import Call
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.store import commands
from kvstore.types import NodeId, ReplicaId, ShardId, node_of
from kvstore.wire import peer

log = logging.getLogger(__name__)

ASK_S: Final = 1.0
ASK_ALL_EVERY: Final = 10
"""One question in this many goes to all nodes, in case neither the replica nor the map knows the leader."""
PROOF_S: Final = 5.0
_NO_OP: Final = commands.encode(None, [])


class Orphans:
    def __init__(self, host: Host, desired_nodes_of: DesiredNodesOf) -> None:
        self._host = host
        self._desired_nodes_of = desired_nodes_of
        self._asked = 0
        self._proving: set[ShardId] = set()
        """Shards with such an entry under way. Other questions are dropped meanwhile, and come again."""
        host.register({peer.MembershipQuestion: self._on_question})

    def start(self) -> None:
        self._ask()

    def _ask(self) -> None:
        if self._host.is_stopped:
            return
        self._asked += 1
        if self._host.features.may_move:
            for replica in self._host.replicas.values():
                if replica.is_left_out or not replica.core.hears_leader:
                    for node in self._nodes_to_ask(replica):
                        self._host.send_control(node, peer.MembershipQuestion(replica.shard, replica.me))
        self._host.runtime.call_later(ASK_S, self._ask)

    def _nodes_to_ask(self, replica: Replica) -> Sequence[NodeId]:
        if self._asked % ASK_ALL_EVERY == 0:
            return self._host.peers
        members = replica.core.configuration.members()
        desired = {*map(node_of, members), *(self._desired_nodes_of(replica.shard) or ())}
        return sorted(desired - {self._host.me})

    def _on_question(self, node: NodeId, question: peer.MembershipQuestion) -> None:
        if node_of(question.replica) == node:
            self.destroy_if_orphan(node, question.shard, question.replica)

    def destroy_if_orphan(self, node: NodeId, shard: ShardId, member: ReplicaId) -> None:
        """Leader: order the end of a replica of `node` that asks, if its group has left it behind."""
        replica = self._host.replicas.get(shard)
        if replica is None or replica.led_term is None or shard in self._proving:
            return
        configuration = replica.core.configuration
        if not is_left_out(configuration, member):
            return

        def committed(_answer: Any, error: BaseException | None) -> None:
            self._proving.discard(shard)
            if error is None and replica.core.configuration == configuration:
                log.info("shard=%d replica=%s is no member any more: it may go", shard, member)
                self._host.send_control(node, peer.DestroyReplica(shard, member))

        self._proving.add(shard)
        deadline = self._host.runtime.now() + PROOF_S
        # As if forwarded already: the word of another leader would prove nothing about this one.
        self._host.propose(replica, Call(shard, _NO_OP, deadline, committed, is_forwarded=True))
