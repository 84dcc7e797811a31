"""Pure functions that find the shards without a majority, and choose the replica that each continues from.

A surviving replica is called a *copy*. The copy with the most up-to-date log wins, by Raft's rule for votes,
so it has every entry that another copy knows to be committed. Entries that only the lost replicas had are
gone, and their number is unknown.

A split *seals* a shard, and each of its voters then makes the two children on its own node. So a survivor may
know of a seal that its copy lacks, or have the parent but not yet the children.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.placement import ShardMap
from kvstore.raft.quorum import majority
from kvstore.types import Incarnation, NodeId, ReplicaId, ShardId, incarnation_of, node_of, replica_id
from kvstore.wire.peer import ReplicaCopy

UNKNOWN_MAX: Final = 1000
"""Replica ids contain a counter, the incarnation. The recovered replica skips this many values, because a
lost leader may have used some that no survivor has seen."""


class Loss(NamedTuple):
    """A shard that can no longer elect a leader."""

    shard: ShardId
    copy: ReplicaCopy | None
    """The copy that the shard continues from; None if no copy is left."""
    others: tuple[ReplicaCopy, ...]
    """The copies to set aside."""

    @property
    def successor(self) -> ReplicaId:
        """The replica id under which the shard continues. It has never been used before."""
        assert self.copy is not None, "a shard without a copy has no successor"
        known = [max(each.newest, incarnation_of(each.replica)) for each in (self.copy, *self.others)]
        return replica_id(node_of(self.copy.replica), Incarnation(max(known) + UNKNOWN_MAX))


class Survey:
    """The copies on all nodes that will run again. `shard_map` and `retired_below` are what the asking node
    knows of splits."""

    def __init__(
        self, copies: Mapping[NodeId, Sequence[ReplicaCopy]], shard_map: ShardMap, retired_below: int
    ) -> None:
        self.held: dict[ShardId, list[ReplicaCopy]] = {}
        """The copies of each shard, the best first, without parents that have made their children."""
        found = [copy for node in sorted(copies) for copy in copies[node]]
        for copy in sorted(found, key=_age, reverse=True):
            if not copy.has_had_children:
                self.held.setdefault(copy.shard, []).append(copy)
        # A sealed copy proves its own seal, and a child its parent's. Shards are sealed in the order of ids.
        seals = (each.shard if each.is_sealed else shard_map.parent_of(each.shard) for each in found)
        sealed = max((shard + 1 for shard in seals if shard is not None), default=0)
        self.shard_map = ShardMap(shard_map.founding, max(sealed, shard_map.sealed))
        self._retired_below = retired_below
        self.childless = [
            parent
            for parent in map(ShardId, range(retired_below, self.shard_map.sealed))
            if parent in self.held
            and self.shard_map.descendants_of(parent) == shard_map.children_of(parent)
            and self.held.keys().isdisjoint(shard_map.children_of(parent))
        ]
        """The sealed shards of which a copy is left, but none of either child."""
        living = [each for each in self.shard_map.shards if shard_map.parent_of(each) not in self.childless]
        self.shards = [*living, *self.childless]
        """The shards that have the keys. Together they cover each hash token once."""

    def giving_birth(self) -> list[ShardId]:
        """The childless shards whose children a survivor is making."""
        return [shard for shard in self.childless if any(copy.is_sealed for copy in self.held[shard])]

    def losses(self, shards: Iterable[ShardId]) -> list[Loss]:
        """Returns those of the shards that have lost their majority."""
        found = []
        for shard in shards:
            if shard not in self.held:
                found.append(Loss(shard, None, ()))
                continue
            best, *others = self.held[shard]
            living = {each.replica for each in (best, *others)} | self._unborn(shard)
            if not (_has_majority(best.voters, living) and _has_majority(best.outgoing, living)):
                found.append(Loss(shard, best, tuple(others)))
        return found

    def _unborn(self, shard: ShardId) -> set[ReplicaId]:
        """The replicas of a child that survivors can still make from its parent. They count as living, or
        they could later form a majority beside the recovered replica. Each has the id of its parent."""
        parent = self.shard_map.parent_of(shard)
        if parent is None or parent < self._retired_below:
            return set()
        return {copy.replica for copy in self.held.get(parent, ())}


def _age(copy: ReplicaCopy) -> tuple[int, int, bool]:
    return copy.last_term, copy.last_index, copy.replica in copy.voters


def _has_majority(voters: Sequence[ReplicaId], living: Collection[ReplicaId]) -> bool:
    return not voters or sum(voter in living for voter in voters) >= majority(len(voters))


def desired_nodes_without(
    homes: Sequence[NodeId], dead: Collection[NodeId], loss: Loss | None
) -> tuple[NodeId, ...]:
    """The shard's desired nodes without the dead ones, and with the node whose copy the shard continues
    from."""
    left = tuple(node for node in homes if node not in dead)
    if loss is None or loss.copy is None:
        return left
    successor = node_of(loss.copy.replica)
    return left if successor in left else (successor, *left)
