"""What the peers have told a started node about their logs, and what follows for each of its replicas.

The node may have forgotten an entry that it had acknowledged. If that entry counts as committed, another
voter has it too. So a replica that has heard the other voters is safe if it adopts their term, and votes for
no log that ends before theirs: its *floor*.
"""

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from kvstore.placement import ShardMap
from kvstore.raft import Core
from kvstore.raft.quorum import has_quorum
from kvstore.types import LogIndex, NodeId, ReplicaId, ShardId, Term, incarnation_of, node_of
from kvstore.wire.rollback_messages import LogEnd

type Floor = tuple[Term, LogIndex]
NO_FLOOR: Floor = (Term(0), LogIndex(0))


class Answers:
    def __init__(self, shard_map: ShardMap) -> None:
        self._shard_map = shard_map
        self._ends: dict[NodeId, dict[ShardId, LogEnd]] = {}
        self._holders: dict[ShardId, set[NodeId]] = {}
        """For each shard, the nodes that have named it in some answer."""

    def add(self, node: NodeId, ends: Iterable[LogEnd]) -> None:
        """Replace a node's answer, but keep the earliest end of each log that it has reported.

        Every answer since this node's start covers all that this node can have forgotten. With later ends,
        the floor of a busy shard would keep rising, and the replica would never reach it."""
        before = self._ends.get(node, {})
        self._ends[node] = {end.shard: _earliest(end, before.get(end.shard, end)) for end in ends}
        for shard in self._ends[node]:
            self._holders.setdefault(shard, set()).add(node)

    def drop(self, node: NodeId) -> None:
        self._ends.pop(node, None)

    def awaited(
        self, shard: ShardId, core: Core, peers: Collection[NodeId], gone: set[NodeId]
    ) -> set[NodeId]:
        """The nodes that must still answer before the replica may take part, unless somebody vouches."""
        if self._has_serving_majority(shard, core):
            return set()
        voters, ends = logged_voters(core), self._ends_for(shard, core)
        for end in ends.values():
            if _end_of(end) > (core.log.last_term, core.last_index):
                voters.update(end.voters)
        nodes, accounted_for = set(map(node_of, voters)), gone | self._ends.keys()
        if not nodes or (nodes & accounted_for) - ends.keys():
            # The voters are unknown, or one has no replica any more: it may have moved to any node.
            nodes.update(peers)
        return (nodes - {node_of(core.me)} - accounted_for) | self._retirers(shard, core)

    def _retirers(self, shard: ShardId, core: Core) -> set[NodeId]:
        """The nodes of other voters that have retired this shard, and have only its children.

        They have destroyed the entries that this replica may have forgotten. So the replica waits until it is
        destroyed too."""
        children = self._shard_map.children_of(shard)
        answers = {node: self._ends.get(node, {}) for node in map(node_of, logged_voters(core))}
        return {node for node, ends in answers.items() if shard not in ends and ends.keys() & children}

    def _has_serving_majority(self, shard: ShardId, core: Core) -> bool:
        """Whether a leader and a majority of its voters have answered, and none knows of a later term. Such a
        leader has every committed entry, and is the only one that can still count a forgotten reply."""
        ends, term = self._ends_for(shard, core).values(), self.term(shard, core)
        voters = [end.replica for end in ends]
        return any(end.leads and end.term == term and has_quorum(end.leads, voters) for end in ends)

    def term(self, shard: ShardId, core: Core) -> Term:
        return max((end.term for end in self._ends_for(shard, core).values()), default=Term(0))

    def floors(self, shard: ShardId, core: Core) -> dict[NodeId, Floor]:
        """Where the log of each other voter ends."""
        return {node: _end_of(end) for node, end in self._ends_for(shard, core).items()}

    def at_floor(self, shard: ShardId, core: Core) -> list[NodeId]:
        """The nodes of the voters whose logs reach the replica's floor. Voters that are waiting themselves
        are left out, because their own nodes report why."""
        ends = self._ends_for(shard, core).items()
        return [node for node, end in ends if _end_of(end) >= core.floor and not end.is_waiting]

    def waiting(self, shard: ShardId, core: Core) -> set[NodeId]:
        """The nodes of the voters that were waiting themselves when they last answered."""
        return {node for node, end in self._ends_for(shard, core).items() if end.is_waiting}

    def _ends_for(self, shard: ShardId, core: Core) -> dict[NodeId, LogEnd]:
        """Leaves out the voters that do not know this replica, such as those from before a recovery."""
        ends = {node: self._ends.get(node, {}).get(shard) for node in self._holders.get(shard, ())}
        return {node: end for node, end in ends.items() if end is not None and knows(end, core)}


def knows(end: LogEnd, core: Core) -> bool:
    """Whether the voter that has answered knows this replica, as a member or as a former one."""
    return incarnation_of(core.me) < end.next_incarnation


def logged_voters(core: Core) -> set[ReplicaId]:
    """The replicas that are voters by this one's log, or become so if all of it is committed."""
    return {voter for each in core.logged_configurations() for voter in (*each.voters, *each.outgoing)}


def floor_of(floors: dict[NodeId, Floor], vouchers: Collection[NodeId]) -> Floor:
    """Return the highest of `floors`. If some peers vouch for the directory, return the lowest of their
    floors instead, because any one of them would have been enough to end the wait."""
    if vouchers:
        return min(floors.get(node, NO_FLOOR) for node in vouchers)
    return max(floors.values(), default=NO_FLOOR)


def _end_of(end: LogEnd) -> Floor:
    return end.last_term, end.last_index


def _earliest(new: LogEnd, old: LogEnd) -> LogEnd:
    if (old.replica, old.next_incarnation) != (new.replica, new.next_incarnation) or _end_of(new) <= _end_of(
        old
    ):
        return new
    return replace(new, last_term=old.last_term, last_index=old.last_index)
