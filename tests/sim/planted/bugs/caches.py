"""Bugs in caches that the nodes serve."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.extensions.caches import pools
from kvstore.extensions.caches.pools import Pools
from kvstore.node.replication.calls import UnloggedCall
from kvstore.node.replication.replica import Replica
from kvstore.node.replication.routing.router import Router
from kvstore.rules.caches.dedup import PutStatus, RecentPuts
from kvstore.rules.caches.deletes import RecentDeletes
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

CACHES = "tests/sim/stories/apps/test_caches.py::"


@planted(
    6,
    "entries of a cache survive a change of term",
    shown_by=CACHES + "test_a_node_that_leads_again_shows_no_entry_of_its_earlier_term",
    sign="an old entry is shown",
)
def entries_survive_the_term() -> Iterator[None]:
    term_prefix = pools.term_prefix

    async def keep(self: Pools, *_: Any) -> None:
        return None

    with (
        patch.object(pools, "term_prefix", lambda shard, _: term_prefix(shard, 0)),
        patch.object(Pools, "_remove", keep),
    ):
        yield


@planted(
    23, "a late duplicate of a cache put is applied again", aim=Aim(faults=(), clients=("caches",), nodes=3)
)
def late_put_carried_out() -> Iterator[None]:
    with patch.object(RecentPuts, "record", lambda *_: PutStatus.NEW):
        yield


@planted(
    30,
    "a leader answers from its cache without confirming its leadership",
    aim=Aim(faults=("transfer_and_cut",), clients=("caches",), nodes=3),
)
def cached_without_lease() -> Iterator[None]:
    at_leader = Router._at_leader

    def serve(self: Router, replica: Replica, call: Any) -> None:
        if isinstance(call, UnloggedCall):
            replica.serve(call)
        else:
            at_leader(self, replica, call)

    with patch.object(Router, "_at_leader", serve):
        yield


@planted(
    0,
    "a value that was loaded before a delete is cached after it",
    aim=Aim(faults=(), clients=("caches",), nodes=3),
    sign="though it was loaded before",
)
def fill_undoes_a_delete() -> Iterator[None]:
    with patch.object(RecentDeletes, "record", lambda *_: None):
        yield


@planted(
    6,
    "a fill token survives a change of term",
    shown_by=CACHES + "test_a_fill_does_not_undo_a_delete_that_another_leader_served",
    sign="an outdated value is stored",
)
def fill_token_survives_the_term() -> Iterator[None]:
    is_current = Pools._is_current

    def in_any_term(self: Pools, cache: str, prefix: bytes, key: bytes, token: bytes) -> bool:
        return is_current(self, cache, token[: len(prefix)], key, token)

    with patch.object(Pools, "_is_current", in_any_term):
        yield
