"""Pure functions that find the shards without a majority, and choose the replica that each continues from.

A surviving replica is called a *copy*. The copy with the most up-to-date log wins, by Raft's rule for votes,
so it has every entry that another copy knows to be committed. Entries that only the lost replicas had are
gone, and their number is unknown.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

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
    def heir(self) -> ReplicaId:
        """The replica id under which the shard continues. It has never been used before."""
        assert self.copy is not None, "a shard without a copy has no heir"
        known = [max(each.newest, incarnation_of(each.replica)) for each in (self.copy, *self.others)]
        return replica_id(node_of(self.copy.replica), Incarnation(max(known) + UNKNOWN_MAX))


def losses(shards: Iterable[ShardId], copies: Mapping[NodeId, Sequence[ReplicaCopy]]) -> list[Loss]:
    """Returns the shards that have lost their majority. `copies` must cover every node that will run
    again."""
    held: dict[ShardId, list[ReplicaCopy]] = {}
    for each in (copy for node in sorted(copies) for copy in copies[node]):
        held.setdefault(each.shard, []).append(each)
    found = []
    for shard in shards:
        left = sorted(held.get(shard, ()), key=_age, reverse=True)
        if not left:
            found.append(Loss(shard, None, ()))
            continue
        living = {each.replica for each in left}
        best = left[0]
        if not (_has_majority(best.voters, living) and _has_majority(best.outgoing, living)):
            found.append(Loss(shard, best, tuple(left[1:])))
    return found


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
    heir = node_of(loss.copy.replica)
    return left if heir in left else (heir, *left)
