"""Planted bugs in the way that writes and caches cross a split."""

from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import patch

from kvstore.node.replication.calls import BaseCall, Call, UnloggedCall
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing import parts
from kvstore.node.replication.routing.parts import Part
from kvstore.node.replication.routing.router import Router
from kvstore.placement import ShardMap
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/splits/test_writes.py::"


@planted(
    23,
    "an op's index in its session counts within the child",
    shown_by=TESTS + "test_a_batch_whose_answer_is_lost_is_replayed_by_the_children",
    sign="another op's result",
)
def indexes_count_within_the_child() -> Iterator[None]:
    cut, numbered = Part.cut, parts.numbered

    def from_zero(make: Callable[..., list[Part]]) -> Callable[..., list[Part]]:
        return lambda *arguments: [
            Part(each.shard, each.positions, range(len(each.positions)), each.is_doubtful)
            for each in make(*arguments)
        ]

    with (
        patch.object(Part, "cut", from_zero(cut)),
        patch("kvstore.service.keys.batch.numbered", from_zero(numbered)),
    ):
        yield


@planted(
    23,
    "a write that may have been applied is reported as not applied once it meets the seal",
    shown_by=TESTS + "test_writes_whose_answer_is_lost_stay_in_doubt_while_the_children_have_no_leader",
    sign="reported as not applied",
)
def seal_ends_the_doubt() -> Iterator[None]:
    follow = BaseCall.follow_split

    def certain(call: Call, shard_map: ShardMap) -> bool:
        call.is_doubtful = False
        return follow(call, shard_map)

    with patch.object(BaseCall, "follow_split", certain):
        yield


@planted(
    30,
    "a leader that has not applied the seal serves its cache under its lease",
    shown_by=TESTS
    + "test_a_leader_that_cannot_apply_the_seal_shows_no_cache_entry_that_a_child_has_replaced",
    sign="an old entry",
)
def cached_under_the_lease_alone() -> Iterator[None]:
    at_leader = Router._at_leader

    def serve(router: Router, replica: Replica, call: Any) -> None:
        if isinstance(call, UnloggedCall) and replica.holds_lease(router._now()):
            replica.serve(call)
        else:
            at_leader(router, replica, call)

    with patch.object(Router, "_at_leader", serve):
        yield
