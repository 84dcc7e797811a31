"""Pure functions that find the shards without a majority, and choose the replica that each continues from.

A surviving replica is called a *copy*. The copy with the most up-to-date log wins, by Raft's rule for votes,
so it has every entry that another copy knows to be committed. Entries that only the lost replicas had are
gone, and their number is unknown. Among equal logs, a copy that is known to be wrong comes last.

A split *seals* a shard, and each of its voters then makes the two children on its own node. So a survivor may
know of a seal that its copy lacks, or have the parent but not yet the children. A shard of which no copy is
left continues from its part of its nearest ancestor.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.node.repair.lineage import UNKNOWN_MAX, supersedes, with_ancestors
from kvstore.placement import ShardMap
from kvstore.raft.quorum import majority
from kvstore.types import (
    Incarnation,
    NodeId,
    ReplicaId,
    ShardId,
    incarnation_of,
    machine_of,
    node_of,
    replica_id,
)
from kvstore.wire.peer import ReplicaCopy

EMPTY_TABLET_BYTES: Final = 128 << 10


class Loss(NamedTuple):
    """A shard that can no longer elect a leader."""

    shard: ShardId
    copy: ReplicaCopy | None
    """The copy that the shard continues from, which may be of an ancestor; None if no copy is left."""
    others: tuple[ReplicaCopy, ...]
    """The copies to set aside."""
    damaged: tuple[ReplicaId, ...] = ()
    """The shard's quarantined replicas. They are set aside once it has a leader."""

    @property
    def successor(self) -> ReplicaId:
        """The replica id under which the shard continues. It has never been used before."""
        assert self.copy is not None, "a shard without a copy has no successor"
        known = [*map(_newest, (self.copy, *self.others)), *map(incarnation_of, self.damaged)]
        return replica_id(node_of(self.copy.replica), Incarnation(max(known) + UNKNOWN_MAX))


class LossSurvey:
    """The copies and the quarantined replicas on all nodes that will run again. `shard_map` and
    `retired_below` reflect the latest splits that any of those nodes knows of."""

    def __init__(
        self,
        copies: Mapping[NodeId, Sequence[ReplicaCopy]],
        shard_map: ShardMap,
        retired_below: int,
        damaged: Iterable[tuple[ShardId, ReplicaId]] = (),
    ) -> None:
        found = [copy for node in sorted(copies) for copy in copies[node]]
        self._all: dict[ShardId, list[ReplicaCopy]] = {}
        self.held: dict[ShardId, list[ReplicaCopy]] = {}
        """The copies of each shard, the best first, without parents that have made their children."""
        for copy in sorted(_not_superseded(found, shard_map), key=_age, reverse=True):
            self._all.setdefault(copy.shard, []).append(copy)
            if not copy.has_had_children:
                self.held.setdefault(copy.shard, []).append(copy)
        self._damaged = sorted(damaged)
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

    def creating_children(self) -> list[ShardId]:
        """Returns the shards that are about to create a child by a split, where no copy of that child exists
        yet."""
        parents = {self.shard_map.parent_of(each) for each in self.shards if self._is_coming(each)}
        sealed = {shard for shard in self.childless if any(copy.is_sealed for copy in self.held[shard])}
        return sorted(sealed.union(each for each in parents if each is not None))

    def _is_coming(self, shard: ShardId) -> bool:
        return shard not in self.held and bool(self._yet_to_create(shard))

    def losses(self, shards: Iterable[ShardId], *, avoids_wrong: bool = False) -> list[Loss]:
        """Returns those of the shards that have lost their majority. With `avoids_wrong`, even an older log
        wins over a wrong copy."""

        def ranked(copies: list[ReplicaCopy]) -> list[ReplicaCopy]:
            return sorted(copies, key=lambda copy: avoids_wrong and copy.is_wrong)

        found = []
        for shard in shards:
            damaged = tuple(replica for each, replica in self._damaged if each == shard)
            if shard not in self.held:
                line = (
                    self._all[each] for each in with_ancestors(self.shard_map, shard) if each in self._all
                )
                found.append(Loss(shard, next((ranked(copies)[0] for copies in line), None), (), damaged))
                continue
            held = self.held[shard]
            if not _can_elect(held[0], {each.replica for each in held} | self._yet_to_create(shard)):
                best, *others = ranked(held)
                found.append(Loss(shard, best, tuple(others), damaged))
        return found

    def _yet_to_create(self, shard: ShardId) -> set[ReplicaId]:
        """Returns the replicas of `shard` that do not exist yet, but that surviving nodes can still create by
        splitting its parent. They count as alive, or they could later form a majority beside the recovered
        replica. Each has the id of the parent replica that would create it. That parent replica must have the
        seal in its log, or be able to get it from a leader."""
        parent = self.shard_map.parent_of(shard)
        if parent is None or parent < self._retired_below or parent not in self.held:
            return set()
        best = self._all[parent][0]
        has_leader = _can_elect(best, {copy.replica for copy in self._all[parent]})
        voters = (copy for copy in self.held[parent] if copy.replica in best.voters)
        return {copy.replica for copy in voters if copy.is_sealed or has_leader}


def _not_superseded(copies: Sequence[ReplicaCopy], shard_map: ShardMap) -> list[ReplicaCopy]:
    """Leaves out the copies that an earlier recovery has replaced. That may be a recovery of their own shard,
    or of an ancestor that has not split since. Sealed ancestors are ignored, because the seal in a recovered
    log still names the old voters."""
    newest: dict[ShardId, ReplicaCopy] = {}
    for copy in sorted(copies, key=lambda each: (_newest(each), each.is_sealed)):
        newest[copy.shard] = copy

    def is_superseded(copy: ReplicaCopy) -> bool:
        line = (newest[each] for each in with_ancestors(shard_map, copy.shard) if each in newest)
        rivals = (each for each in line if each.shard == copy.shard or not each.is_sealed)
        return any(supersedes(_newest(each), _newest(copy)) for each in rivals)

    return [copy for copy in copies if not is_superseded(copy)]


def _newest(copy: ReplicaCopy) -> int:
    return max(copy.newest, incarnation_of(copy.replica))


def _can_elect(best: ReplicaCopy, living: Collection[ReplicaId]) -> bool:
    return _has_majority(best.voters, living) and _has_majority(best.outgoing, living)


def _age(copy: ReplicaCopy) -> tuple[int, int, bool, bool]:
    return copy.last_term, copy.last_index, not copy.is_wrong, copy.replica in copy.voters


def _has_majority(voters: Sequence[ReplicaId], living: Collection[ReplicaId]) -> bool:
    return not voters or sum(voter in living for voter in voters) >= majority(len(voters))


def bytes_needed(losses: Iterable[Loss]) -> Counter[NodeId]:
    """Estimates the disk space that recovering takes on each node. A new tablet shares the files of its copy,
    and gets the rest of the log twice: as keys and as history. A shard that is cut out of an ancestor's copy
    shares no files, so its data is written anew."""
    needed = Counter[NodeId]()
    for loss in losses:
        for copy in filter(None, (loss.copy, *loss.others)):
            written = 2 * copy.unflushed_bytes + (0 if copy.shard == loss.shard else copy.stored_bytes)
            needed[node_of(copy.replica)] += EMPTY_TABLET_BYTES + written
    return needed


def desired_nodes_without(
    homes: Sequence[NodeId], dead: Collection[NodeId], loss: Loss | None
) -> tuple[NodeId, ...]:
    """The shard's desired nodes without the dead ones, and with the node whose copy the shard continues
    from. That node replaces any other core of its machine."""
    left = tuple(node for node in homes if node not in dead)
    if loss is None or loss.copy is None:
        return left
    successor = node_of(loss.copy.replica)
    elsewhere = (node for node in left if machine_of(node) != machine_of(successor))
    return left if successor in left else (successor, *elsewhere)
