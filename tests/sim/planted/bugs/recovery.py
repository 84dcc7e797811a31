"""Planted bugs in the recovery from a lost majority. The seeds of `bad_day/` find them."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.node.majority_loss.plan import LossSurvey
from kvstore.node.majority_loss.steps import Recovery, Survivors
from kvstore.node.majority_loss.superseded import Superseded
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.meta.records import MetaRecords
from kvstore.node.repair.aside import Aside
from kvstore.node.splits.children import ChildCreator
from kvstore.node.splits.retirement import Retirement
from kvstore.store.majority_loss.ops import SkipGenerations
from kvstore.store.majority_loss.queries import Generations
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

MOVED = Aim("bad-day", ("absence", "join", "move"))
SPLIT = Aim("bad-day", ("absence", "join", "move", "split", "missed seal"))
RETIRED = Aim("bad-day", ("absence", "join", "split", "missed seal", "long absence", "all replicas"))
LATE = Aim("bad-day", ("absence", "join", "move", "late return"))


@planted(0, "a recovery asks only the nodes in its endpoint's map", aim=MOVED, sign="plan depends|put aside")
def recovery_asks_only_its_own_map() -> Iterator[None]:
    async def own_map(self: Recovery) -> Survivors:
        known = self._map.running()
        return Survivors(await self._copies.ask(known), {*known}, self._map.nodes.keys() - {*known})

    with patch.object(Recovery, "_ask_survivors", own_map):
        yield


@planted(0, "a recovery does not use the parent of a lost child", aim=SPLIT, sign="no copy is left")
def recovery_ignores_the_parent() -> Iterator[None]:
    losses = LossSurvey.losses

    def own_copies(self: LossSurvey, shards: Any, **how: Any) -> Any:
        found = losses(self, shards, **how)
        return [each if each.shard in self.held else each._replace(copy=None) for each in found]

    with patch.object(LossSurvey, "losses", own_copies):
        yield


@planted(0, "a replica that a recovery has missed is deleted as an orphan", aim=LATE, sign="are gone")
def superseded_replica_is_deleted() -> Iterator[None]:
    with patch.object(Aside, "put", lambda self, replica, then: then("")):
        yield


@planted(
    0,
    "a quarantined replica is deleted after a recovery",
    aim=Aim("bad-day", ("absence", "join", "move", "damage")),
    sign="are gone",
)
def superseded_quarantined_replica_is_deleted() -> Iterator[None]:
    with patch.object(Aside, "put_damaged", lambda self, key, damaged, then: then("")):
        yield


@planted(
    0, "a retired parent is deleted although its children are lost", aim=RETIRED, sign="no copy|are gone"
)
def parent_is_retired_unasked() -> Iterator[None]:
    with patch.object(Retirement, "_has_children_here", lambda self, key: True):
        yield


@planted(
    0,
    "replicas that a recovery has missed go on as a second majority",
    shown_by="tests/sim/stories/repair/test_recovery_unknown_nodes.py::test_a_majority_that_nobody_knew_of_is_put_aside",
    sign="are put aside",
)
def superseded_majority_serves() -> Iterator[None]:
    with patch.object(Superseded, "on_question", lambda self, question: None):
        yield


@planted(0, "a survivor that the recovered meta shard lacks stays no member", aim=MOVED, sign="come to rest")
def survivor_is_not_announced_again() -> Iterator[None]:
    with patch.object(MetaRecords, "announce_again", lambda self: None):
        yield


@planted(
    0,
    "an old repair casts doubt on every later split",
    aim=Aim("bad-day", ("old repair", "split", "crash")),
    sign="without damage",
)
def old_repair_is_taken_for_new() -> Iterator[None]:
    with patch.object(ChildCreator, "load_maybe_split", lambda self: False):
        yield


@planted(
    0,
    "a removal that the recovery has missed stops a survivor",
    shown_by="tests/sim/stories/repair/test_recovery_unknown_nodes.py::test_a_removal_that_the_recovery_has_missed_stops_no_node",
    sign="has stopped",
)
def superseded_removal_holds() -> Iterator[None]:
    with patch.object(ClusterMap, "member_at", lambda self, node: 0):
        yield


LEASES = "tests/sim/stories/repair/test_recovered_leases.py"


@planted(
    43,
    "a recovery leaves the keys of a lost lease",
    shown_by=f"{LEASES}::test_the_keys_of_a_lost_grant_are_deleted",
)
def recovery_leaves_the_keys_of_lost_leases() -> Iterator[None]:
    with patch.object(Generations, "answer", lambda *_: []):
        yield


@planted(
    43,
    "a recovered shard issues the generation of a lost lease again",
    shown_by=f"{LEASES}::test_a_lost_lease_can_be_granted_again_at_once",
)
def recovered_shard_repeats_a_generation() -> Iterator[None]:
    with patch("kvstore.node.majority_loss.leases.SkipGenerations", lambda _: SkipGenerations(0)):
        yield
