"""Which shards are copied, sealed and retired next, and what a split waits for."""

from typing import Any

import pytest
from msgspec.structs import replace

from kvstore import phrases
from kvstore.placement import ShardMap
from kvstore.placement.balancer import Observation, ObservedShard
from kvstore.placement.splits import Splits, advanced, goal_of, is_splitting, to_retire, to_seal, waiting
from kvstore.types import NodeId, ShardId

N1, N2, N3, N4 = (NodeId(f"n{number}") for number in range(1, 5))
VOTERS = (N1, N2, N3)
READY = ObservedShard(N1, VOTERS, (), frozenset(VOTERS), frozenset(VOTERS))
TWO = frozenset({N1, N2})


def observation(shard_map: ShardMap, odd: int = -1, change: dict[str, Any] | None = None) -> Observation:
    """All shards are ready, except for `odd`. It has no leader if `change` is None."""
    groups = {shard: READY for shard in shard_map.shards if shard != odd}
    if change is not None:
        groups[ShardId(odd)] = replace(READY, **change)
    return Observation((), frozenset(), dict.fromkeys(shard_map.shards, VOTERS), groups)


@pytest.mark.parametrize(("founding", "wanted", "splits_max"), [(1, 16, 4), (4, 8, 1), (2, 64, 5), (8, 8, 4)])
def test_the_steps_reach_the_wanted_number_within_their_bounds(
    founding: int, wanted: int, splits_max: int
) -> None:
    splits, shard_map = Splits(wanted), ShardMap(founding)
    for _ in range(2 * wanted):
        retired = to_retire(splits, shard_map, observation(shard_map))
        splits = advanced(splits, shard_map, splits.retired_below + len(retired), splits_max)
        assert splits.copy_below - splits.retired_below <= splits_max
        parent = shard_map.parent_of(ShardId(splits.copy_below - 1))
        assert parent is None or parent < splits.retired_below, "a child is copied before its parent retires"
        sealed = to_seal(splits, shard_map, observation(shard_map))
        shard_map = ShardMap(founding, shard_map.sealed + len(sealed))
    assert shard_map.count == wanted
    assert not is_splitting(splits, shard_map)


def test_a_round_that_has_begun_is_finished_although_fewer_shards_are_wanted() -> None:
    assert goal_of(Splits(wanted=4), ShardMap(4)) == 4
    assert goal_of(Splits(wanted=4), ShardMap(4, 1)) == 8


def test_copies_go_on_but_none_begins_while_repairs_take_all_places() -> None:
    assert advanced(Splits(8, copy_below=2), ShardMap(4), 0, splits_max=0).copy_below == 2


def test_an_outdated_retirement_takes_nothing_back() -> None:
    splits = Splits(8, copy_below=4, sealed=3, retired_below=3)
    assert advanced(splits, ShardMap(4, 3), 1, splits_max=1) == splits


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (None, "a leader"),
        ({"live": TWO, "ready": TWO}, "its replica on n3, which is down or damaged"),
        ({"learners": (N4,)}, "a change of its members"),
        ({"voters": (N1, N2)}, "a change of its members"),
        ({"ready": TWO}, "the copy on n3"),
    ],
)
def test_a_shard_that_cannot_be_sealed_holds_up_the_later_ones(
    change: dict[str, Any] | None, reason: str
) -> None:
    splits, shard_map = Splits(8, copy_below=4), ShardMap(4)
    observed = observation(shard_map, 1, change)
    assert to_seal(splits, shard_map, observed) == [0]
    assert list(waiting(splits, shard_map, observed, {})) == [f"the split of shard 1 waits for {reason}"]


@pytest.mark.parametrize(
    ("change", "reason"), [(None, "a leader of shard 7"), ({"live": TWO}, "the replica of shard 7 on n3")]
)
def test_a_shard_is_retired_only_when_all_voters_have_both_children(
    change: dict[str, Any] | None, reason: str
) -> None:
    splits, shard_map = Splits(8, copy_below=3, sealed=3), ShardMap(4, 3)
    observed = observation(shard_map, 7, change)
    assert to_retire(splits, shard_map, observed) == [0]
    assert list(waiting(splits, shard_map, observed, {})) == [f"the split of shard 1 waits for {reason}"]


@pytest.mark.parametrize(
    ("change", "code", "nodes"),
    [
        (None, "leader", []),
        ({"live": TWO}, "nodes", ["n3"]),
        ({"ready": TWO}, "nodes", ["n3"]),
        ({}, "backup", []),
    ],
)
def test_a_wait_has_a_code(change: dict[str, Any] | None, code: str, nodes: list[str]) -> None:
    shard_map, refusals = ShardMap(4), {ShardId(1): phrases.END_OF_BACKUP}
    [wait] = waiting(Splits(8, copy_below=4), shard_map, observation(shard_map, 1, change), refusals).values()
    assert (wait.code, [*wait.nodes]) == (code, nodes)


def test_a_refused_seal_and_moves_that_go_first_are_explained() -> None:
    shard_map = ShardMap(2)
    refused = waiting(Splits(4, copy_below=1), shard_map, observation(shard_map), {ShardId(0): "a backup"})
    assert list(refused) == ["the split of shard 0 waits for a backup"]
    moving = observation(shard_map, 1, {"learners": (N4,)})
    assert list(waiting(Splits(4), shard_map, moving, {})) == [
        "the splits wait for the moves that are under way"
    ]
    assert list(waiting(Splits(), shard_map, moving, {})) == []


def test_a_record_that_is_several_splits_behind_catches_up() -> None:
    """As after the meta shard was recovered from an old copy."""
    shard_map = ShardMap(1, 4)
    assert to_retire(Splits(), shard_map, observation(shard_map)) == [0, 1, 2, 3]
    assert advanced(Splits(), shard_map, 4, splits_max=4) == Splits(0, False, 7, 4, 4)
