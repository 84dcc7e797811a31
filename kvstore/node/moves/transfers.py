"""Transfers the leadership of shards to other nodes: on request, and before a clean stop."""

from kvstore.base.runtime.protocols import Lane
from kvstore.node.disk.full_nodes import FullNodes
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.router import Router
from kvstore.node.replication.succession import lag_s
from kvstore.types import NodeId, ShardId, node_of
from kvstore.wire import peer


class Transfers:
    def __init__(self, host: Host, router: Router, full_nodes: FullNodes) -> None:
        self._host = host
        self._router = router
        self._full_nodes = full_nodes
        host.register({peer.TransferRequest: lambda node, request: self._transfer(request.shard, request.to)})

    def ask(self, shard: ShardId, to: NodeId) -> None:
        """Ask the shard's leader to transfer its leadership to `to`. There is no reply."""
        leader = self._router.leader_node(shard)
        if leader == self._host.me:
            self._transfer(shard, to)
        elif leader is not None:
            self._host.post(leader, Lane.CONTROL, peer.TransferRequest(0, shard, to))

    def hand_over(self) -> None:
        """Transfer every leadership to a peer before a clean stop, to avoid election timeouts."""
        self._host.succession.is_stopping = True
        for replica in self._host.replicas.values():
            core = replica.core
            if not core.is_leader:
                continue
            others = [voter for voter in core.configuration.voters if voter != replica.me]
            others = [voter for voter in others if self._router.is_connected(node_of(voter))] or others
            others = [voter for voter in others if core.keeps_up(voter)] or others
            others = [voter for voter in others if voter not in replica.peer_health.damaged] or others
            others = [voter for voter in others if node_of(voter) not in self._host.full_nodes] or others
            if others:
                best = max(others, key=lambda voter: (-lag_s(core, voter), core.progress[voter].match))
                core.transfer_leadership(best)
                self._host.mark_dirty(replica)

    def _transfer(self, shard: ShardId, to: NodeId) -> None:
        replica = self._host.replicas.get(shard)
        if replica is None or not replica.core.is_leader or to in self._host.lanes.broken:
            return
        voters = replica.core.configuration.voters
        for voter in voters:
            if (
                not replica.core.keeps_up(voter)
                or lag_s(replica.core, voter)
                or voter in replica.peer_health.damaged
            ):
                continue
            if node_of(voter) == to and not self._full_nodes.shuns(to, map(node_of, voters)):
                replica.core.transfer_leadership(voter)
                self._host.mark_dirty(replica)
