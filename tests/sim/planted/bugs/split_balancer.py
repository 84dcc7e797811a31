"""Bugs in the balancer's steps of a split, and in lowering the replication."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.node.meta.removals import Removals
from kvstore.placement import balancer, splits
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/splits/test_balancer.py"


@planted(
    0,
    "a sealed shard is retired once a majority has its children",
    shown_by=f"{TESTS}::test_a_sealed_shard_stays_until_a_voter_that_was_down_has_its_children",
    sign="the parent is gone",
)
def retired_at_a_majority() -> Iterator[None]:
    def leaders_only(shard: Any, shard_map: Any, observed: Any) -> splits.Wait | None:
        have_leaders = observed.groups.keys() >= {*shard_map.descendants_of(shard)}
        return None if have_leaders else splits.Wait("a leader")

    with patch.object(splits, "retirement_waits_for", leaders_only):
        yield


@planted(
    0,
    "a node is removed once the shards of the start no longer need it",
    shown_by=f"{TESTS}::test_a_dead_node_is_not_removed_while_a_child_has_a_voter_there",
    sign="n4 is removed, and shard 1",
)
def removals_keep_their_shards() -> Iterator[None]:
    start = Removals.start

    def with_list(self: Removals) -> None:
        shards = self._shards()
        self._shards = lambda: shards
        start(self)

    with patch.object(Removals, "start", with_list):
        yield


@planted(
    0,
    "lowering the replication drops a live voter and keeps a dead one",
    shown_by=f"{TESTS}::test_a_voter_that_dies_while_the_replication_is_lowered_is_dropped",
    sign="keeps the dead voter",
)
def live_voter_dropped() -> Iterator[None]:
    without_one = balancer._without_one

    def blind(desired: Any, planned: Any, group: Any, *rest: Any) -> Any:
        return without_one(desired, planned, replace(group, live=frozenset(group.voters)), *rest)

    with patch.object(balancer, "_without_one", blind):
        yield
