"""Decides which shards to copy, seal and retire next, and explains what a split waits for.

A split has three steps. Each voter of the shard *copies* its replica into two halves. Then an entry in the
shard's log *seals* it, and the halves become its children. Once all voters of the children have their
replicas, the shard is *retired*, and its own replicas are destroyed. Shards take each step in the order of
their ids, so one number per step says how far they are.

These are pure functions of one observation, so any node can continue where another has stopped.
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from kvstore import phrases
from kvstore.placement.balancer import Observation, is_moving
from kvstore.placement.hashing import ShardMap
from kvstore.types import NodeId, ShardId


class Splits(msgspec.Struct, frozen=True):
    """The meta shard's record of how many shards the cluster should have, and of the splits' progress."""

    wanted: int = 0
    """The number of shards to reach, or 0 if none was ever set."""
    is_auto: bool = False
    """The balancer raises `wanted` as nodes and data are added (`auto.py`)."""
    copy_below: int = 0
    """The voters of each shard with an id below this number should copy its data into its two children, to
    prepare the split. The number decreases if `wanted` is lowered."""
    sealed: int = 0
    """Shards with an id below this number are sealed: they have split, and never change again. A shard
    records its seal in its own log first, so this number may lag behind."""
    retired_below: int = 0
    """The replicas of the shards with lower ids are no longer needed."""


def power_of_two_from(count: int) -> int:
    """Return the lowest power of two that is at least `count`."""
    return 1 << max(0, count - 1).bit_length()


def goal_of(splits: Splits, shard_map: ShardMap) -> int:
    """Return the number of shards at which splitting ends. All shards then have equal hash ranges."""
    return power_of_two_from(max(splits.wanted, shard_map.count))


def is_splitting(splits: Splits, shard_map: ShardMap) -> bool:
    """Whether a shard is yet to be sealed or retired."""
    return splits.retired_below < goal_of(splits, shard_map) - shard_map.founding


def under_way(splits: Splits, shard_map: ShardMap) -> list[ShardId]:
    """Return the shards that are being copied, or are sealed and not yet retired."""
    return [*map(ShardId, range(splits.retired_below, max(splits.copy_below, shard_map.sealed)))]


def advanced(splits: Splits, shard_map: ShardMap, retired_below: int, splits_max: int) -> Splits:
    """Return the record with the shards below `retired_below` retired, and further copies started until
    `splits_max` splits are under way. `shard_map` must include the seals that `splits` records."""
    retired_below = max(retired_below, splits.retired_below)
    first_uncreated = shard_map.founding + 2 * retired_below
    last = goal_of(splits, shard_map) - shard_map.founding
    copy_below = min(max(splits.copy_below, retired_below + splits_max), first_uncreated, last)
    return replace(
        splits,
        copy_below=max(copy_below, shard_map.sealed),
        sealed=shard_map.sealed,
        retired_below=retired_below,
    )


def to_seal(splits: Splits, shard_map: ShardMap, observed: Observation) -> list[ShardId]:
    """Return the shards that can be sealed now. Each may be sealed only after the one before it."""
    shards = []
    for shard in map(ShardId, range(shard_map.sealed, splits.copy_below)):
        if seal_waits_for(shard, observed):
            break
        shards.append(shard)
    return shards


def to_retire(splits: Splits, shard_map: ShardMap, observed: Observation) -> list[ShardId]:
    """Return the sealed shards that can be retired now, in order."""
    shards = []
    for shard in map(ShardId, range(splits.retired_below, shard_map.sealed)):
        if retirement_waits_for(shard, shard_map, observed):
            break
        shards.append(shard)
    return shards


class Wait(NamedTuple):
    """What a split waits for: in words, and for programs."""

    words: str
    code: Literal["leader", "nodes", "backup", "other"] = "other"
    nodes: Sequence[NodeId] = ()


def waiting(
    splits: Splits, shard_map: ShardMap, observed: Observation, refusals: Mapping[ShardId, str]
) -> dict[str, Wait]:
    """Return what each running split waits for, by its message. `refusals` says why a seal was refused."""
    shards = under_way(splits, shard_map)
    has_moves = any(is_moving(shard, observed) for shard in observed.groups)
    if has_moves and not shards and is_splitting(splits, shard_map):
        moves = Wait("the moves that are under way")
        return {f"the splits wait for {moves.words}": moves}
    waits = {}
    for shard in shards:
        if shard_map.is_sealed(shard):
            wait = retirement_waits_for(shard, shard_map, observed)
        elif not (wait := seal_waits_for(shard, observed)) and (refusal := refusals.get(shard)):
            wait = Wait(refusal, "backup" if refusal == phrases.END_OF_BACKUP else "other")
        if wait:
            waits[f"the split of shard {shard} waits for {wait.words}"] = wait
    return waits


def seal_waits_for(shard: ShardId, observed: Observation) -> Wait | None:
    """Return what keeps a shard from being sealed, or None if its seal may be proposed."""
    group = observed.groups.get(shard)
    if group is None:
        return Wait("a leader", "leader")
    if group.lost:
        return Wait(f"its replica on {', '.join(group.lost)}, which is down or damaged", "nodes", group.lost)
    if is_moving(shard, observed):
        return Wait("a change of its members")
    if copying := sorted({*group.voters} - group.ready):
        return Wait(f"the copy on {', '.join(copying)}", "nodes", copying)
    return None


def retirement_waits_for(shard: ShardId, shard_map: ShardMap, observed: Observation) -> Wait | None:
    """Return what keeps a sealed shard from being retired, or None if nothing does.

    A majority is not enough: a voter that has missed the seal can get it only from the sealed shard."""
    # The descendants are normally the shard's two children. A child can already have split again only if the
    # meta shard was recovered from an old copy.
    for child in shard_map.descendants_of(shard):
        group = observed.groups.get(child)
        if group is None:
            return Wait(f"a leader of shard {child}", "leader")
        if group.lost:
            return Wait(f"the replica of shard {child} on {', '.join(group.lost)}", "nodes", group.lost)
    return None
