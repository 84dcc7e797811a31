"""Which shards have lost their majority, and which of the copies left each goes on from.

The copy whose log is the newest, by Raft's own rule for votes: it has all that any other copy knows to be
committed. What only the lost replicas had is gone, and nobody here can tell how much that is; but a copy has
all that was committed when it last heard its leader.

Pure functions of what the living nodes say.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.raft.quorum import majority
from kvstore.types import Incarnation, NodeId, ReplicaId, ShardId, incarnation_of, node_of, replica_id
from kvstore.wire.peer import Copy

UNKNOWN_MAX: Final = 1000
"""The lost replicas may have given out so many incarnations that no copy knows of."""


class Loss(NamedTuple):
    """A shard that nobody can lead any more."""

    shard: ShardId
    copy: Copy | None
    """It goes on from this one; None: no copy is left."""
    others: tuple[Copy, ...]
    """To be put aside."""

    @property
    def heir(self) -> ReplicaId:
        """Who the shard goes on as: nobody ever was that."""
        assert self.copy is not None, "a shard without a copy has no heir"
        known = [max(each.newest, incarnation_of(each.replica)) for each in (self.copy, *self.others)]
        return replica_id(node_of(self.copy.replica), Incarnation(max(known) + UNKNOWN_MAX))


def losses(shards: Iterable[ShardId], copies: Mapping[NodeId, Sequence[Copy]]) -> list[Loss]:
    """`copies` are those of all nodes that will ever answer again."""
    held: dict[ShardId, list[Copy]] = {}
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


def _age(copy: Copy) -> tuple[int, int, bool]:
    return copy.last_term, copy.last_index, copy.replica in copy.voters


def _has_majority(voters: Sequence[ReplicaId], living: Collection[ReplicaId]) -> bool:
    return not voters or sum(voter in living for voter in voters) >= majority(len(voters))


def homes_without(homes: Sequence[NodeId], dead: Collection[NodeId], loss: Loss | None) -> tuple[NodeId, ...]:
    """Where a shard should be once the dead nodes are out; the heir's node must be among them."""
    left = tuple(node for node in homes if node not in dead)
    if loss is None or loss.copy is None:
        return left
    heir = node_of(loss.copy.replica)
    return left if heir in left else (heir, *left)
