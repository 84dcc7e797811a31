"""Which node leads each shard, as far as this node knows.

A local replica is the best source. For other shards there are hints, taken from the replies of other nodes
and from their reports (`shard_facts.py`). Hints also name a leader that the local replica cannot hear,
because the link between them is broken.
"""

from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.types import NodeId, ShardId, Term, node_of


class KnownLeaders:
    def __init__(self, host: Host) -> None:
        self._host = host
        self._hints: dict[ShardId, NodeId] = {}
        self._deposed: dict[ShardId, tuple[NodeId, Term]] = {}
        """For each shard, the leader that the local replica followed, with its term, when that leader replied
        "not the leader" to a request."""

    def leader_node(self, shard: ShardId) -> NodeId | None:
        replica = self._host.replicas.get(shard)
        if replica is None or replica.is_left_out:
            if shard in self._host.damaged:
                self.drop_hint(shard, self._host.me)
            return self._hints.get(shard)
        if replica.core.leader is None:
            hint = self._hints.get(shard)
            return hint if hint in self._host.lanes.broken else None
        if self.has_stale_leader(replica) and (hint := self._hints.get(shard)) not in (None, self._host.me):
            return hint
        return node_of(replica.core.leader)

    def is_cut_off(self, replica: Replica) -> bool:
        """Whether the replica's leader is behind a broken link, so that the replica gets no entries."""
        broken = self._host.lanes.broken
        return bool(broken) and self.leader_node(replica.shard) in broken

    def has_stale_leader(self, replica: Replica) -> bool:
        """Whether the replica still follows a node that has answered "not the leader". Waiting for the new
        leader may then be futile: if the group has removed this replica, no leader will contact it."""
        if replica.shard not in self._deposed:
            return False
        core = replica.core
        return core.leader is not None and self._deposed[replica.shard] == (node_of(core.leader), core.term)

    def on_not_leader(self, shard: ShardId, node: NodeId) -> None:
        replica = self._host.replicas.get(shard)
        if replica is not None and replica.core.leader is not None and node_of(replica.core.leader) == node:
            self._deposed[shard] = node, replica.core.term

    def set_hint(self, shard: ShardId, node: object) -> None:
        """Record that `node` led the shard a moment ago. Anything but another node's id clears the hint. A
        hint must never name this node: if it became outdated, calls would wait for ever for a replica that
        has left."""
        if isinstance(node, str) and node != self._host.me:
            self._hints[shard] = NodeId(node)
        else:
            self._hints.pop(shard, None)

    def inherit(self, parent: ShardId, children: tuple[ShardId, ShardId]) -> None:
        """Expect the leader of a shard that has split to lead its children: its replicas campaign first."""
        node = self.leader_node(parent)
        if node is not None:
            for child in children:
                self._hints.setdefault(child, node)

    def drop_hint(self, shard: ShardId, node: NodeId) -> None:
        if self._hints.get(shard) == node:
            del self._hints[shard]
