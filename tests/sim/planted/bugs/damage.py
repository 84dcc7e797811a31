"""Bugs in finding and repairing damaged tablets."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.moves.driver import Moves
from kvstore.node.scrub import reading
from kvstore.node.scrub.consistency_checks import ConsistencyChecks
from kvstore.node.scrub.repair import Repair
from kvstore.node.scrub.scheduler import ComparisonScheduler
from kvstore.node.scrub.scrubber import Scrubber
from kvstore.node.snapshots.host import SnapshotHost
from tests.sim.planted.plant import planted

STORIES = "tests/sim/stories/repair/test_damage.py::test_"
SNAPSHOT = STORIES + "a_damaged_snapshot_is_refused_and_its_sender_is_rebuilt"


async def _nothing(*_: object) -> str:
    return ""


@planted(0, "a snapshot is installed unread", shown_by=SNAPSHOT, sign="the damage was copied")
def snapshot_not_verified() -> Iterator[None]:
    with patch.object(SnapshotHost, "_verify", _nothing):
        yield


@planted(0, "the sender of a damaged snapshot does not check itself", shown_by=SNAPSHOT, sign="stays damaged")
def sender_not_scrubbed() -> Iterator[None]:
    with patch.object(SnapshotHost, "_check", lambda *_: None):
        yield


@planted(
    0,
    "no scrub is ever due",
    shown_by=STORIES + "a_background_scrub_finds_damage_that_the_cache_hides",
    sign="not found",
)
def never_scrubbed() -> Iterator[None]:
    with (
        patch.object(Scrubber, "_is_due", lambda *_: False),
        patch.object(ComparisonScheduler, "sweep", lambda _: None),
    ):
        yield


@planted(
    0,
    "a repair does not verify the other voters",
    shown_by=STORIES + "no_replica_is_given_up_for_one_whose_damage_is_not_known_yet",
    sign="given up unverified",
)
def others_not_verified() -> Iterator[None]:
    with patch.object(Repair, "_obstacle", lambda *_: ""):
        yield


@planted(
    0,
    "a damaged replica makes way although another voter has died",
    shown_by=STORIES + "a_late_order_to_rebuild_does_not_cost_the_majority",
    sign="cost the majority",
)
def repair_counts_dead_voters() -> Iterator[None]:
    with patch.object(Moves, "is_live", lambda *_: True):
        yield


@planted(
    0,
    "the replication is lowered without a scrub",
    shown_by=STORIES + "a_lower_replication_does_not_keep_the_damaged_copy",
    sign="the last copy is damaged",
)
def last_copy_not_scrubbed() -> Iterator[None]:
    # A new leader looks for large values among its first keys, and would find the story's damage by chance.
    unread = patch("kvstore.store.machine.Machine.needs_separation", lambda _: False)
    with unread, patch.object(ConsistencyChecks, "why_not_change", lambda *_: ""):
        yield


@planted(
    0,
    "replicas are compared wherever they are",
    shown_by=STORIES + "replicas_that_are_written_meanwhile_are_compared_at_one_index",
    sign="equal replicas differ",
)
def compared_at_any_index() -> Iterator[None]:
    digest = reading.digest
    with patch.object(reading, "digest", lambda tablets, path, _entries: digest(tablets, path, ())):
        yield
