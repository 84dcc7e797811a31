"""Planted bugs in the feeding and the promotion of a standby."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.backup_format.switchover import is_last_cut
from kvstore.client.transport.plan import _Execution
from kvstore.service.backup import standby as service
from kvstore.store.kv.ops import Put
from kvstore.store.ops import Runs
from kvstore.store.standby import apply
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

TESTS = "tests/sim/stories/backup/test_standby.py::"


@planted(
    0,
    "a standby applies a client's put",
    shown_by=TESTS + "test_a_standby_serves_reads_and_refuses_writes_by_name_on_all_ports",
    sign="was not refused",
)
def standby_takes_puts() -> Iterator[None]:
    with patch.object(Put, "SPEC", Put.SPEC._replace(runs=Runs.ON_STANDBY)):
        yield


@planted(
    0,
    "a promotion opens the shards as they are",
    shown_by=TESTS + "test_an_interrupted_promotion_completes_a_cut_that_only_some_shards_have",
    sign="half a cut",
)
def promotion_skips_the_last_cut() -> Iterator[None]:
    finish = service._AllShards.finish

    async def unless_promoted(shards: Any, ledger: Any) -> Any:
        return [None] if ledger.is_promoted else await finish(shards, ledger)

    with patch.object(service._AllShards, "finish", unless_promoted):
        yield


@planted(
    0,
    "revisions go on from the last cut",
    shown_by=TESTS + "test_a_fence_after_a_promotion_is_above_those_of_the_lost_lag",
    sign="issued again",
)
def promotion_forgets_the_lag() -> Iterator[None]:
    with patch.object(service, "revision_above", lambda facts, now_s: facts.revision + 1):
        yield


@planted(
    0,
    "a promotion leaves the source's deadlines in the holds of queues",
    shown_by=TESTS + "test_holds_and_delays_of_queues_stand_still_until_the_promotion_whatever_the_clocks",
    sign="a hold ends early",
)
def holds_keep_the_old_clock() -> Iterator[None]:
    with patch.object(apply, "adopt_hold", lambda *_: None):
        yield


@planted(
    0,
    "a standby that was set back takes any later batch",
    shown_by="tests/sim/stories/backup/test_standby_set_back.py::test_the_mirror_resumes_before_a_lost_cut",
    sign="after a gap",
)
def standby_skips_batches() -> Iterator[None]:
    with patch.object(apply, "continues", lambda own, mark: mark > own.fed):
        yield


SWITCHOVERS = "tests/sim/stories/backup/test_switchover.py::"


@planted(
    0,
    "a switchover takes any cut with the source's revisions for the last",
    shown_by=SWITCHOVERS + "test_the_last_writes_arrive_also_if_they_change_no_revision",
    sign="an acknowledged write is lost",
)
def last_cut_by_revisions() -> Iterator[None]:
    def by_revisions(position, ends):
        return is_last_cut(position, [(shard, revision, 0) for shard, revision, _ in ends])

    with patch("kvstore.service.backup.switchover.is_last_cut", by_revisions):
        yield


@planted(
    0,
    "a switchover does not wait for prepared transactions",
    shown_by=SWITCHOVERS + "test_the_last_cut_waits_for_a_prepared_transaction",
    sign="a committed transaction is lost",
)
def switchover_skips_prepared() -> Iterator[None]:
    with patch("kvstore.store.switchover.ops.is_settled", lambda batch: True):
        yield


@planted(
    0,
    "a standby commits a switchover that it has cancelled",
    shown_by=SWITCHOVERS + "test_late_steps_of_a_cancelled_switchover_do_nothing",
    sign="two writable sites",
)
def cancelled_switchover_commits() -> Iterator[None]:
    with patch("kvstore.store.switchover.ops.is_open", lambda decision, number: True):
        yield


@planted(
    0,
    "a switchover promotes a full standby",
    shown_by=SWITCHOVERS + "test_a_full_standby_is_refused_until_it_has_room",
    sign="no writable site",
)
def switchover_to_full_standby() -> Iterator[None]:
    with patch("kvstore.backup.switchover.Switchover._require_room", lambda *_: []):
        yield


FOLLOWED = Aim("together", ("switchovers", "mirror"), nodes=3)


@planted(0, "a client resends a doubtful write to another cluster", aim=FOLLOWED, sign="at both sites")
def write_resent_to_other_cluster() -> Iterator[None]:
    follow_move = _Execution.follow_move

    def carelessly(execution: Any) -> Any:
        execution.is_maybe_applied = False
        return follow_move(execution)

    with patch.object(_Execution, "follow_move", carelessly):
        yield


@planted(0, "the old site answers linearizable reads", aim=FOLLOWED, sign="of the old site")
def old_site_answers_reads() -> Iterator[None]:
    with patch("kvstore.ports.http.old_site.check", lambda *_: None):
        yield


@planted(0, "a client stays at the old site", aim=FOLLOWED, sign="does not reach")
def client_stays_at_old_site() -> Iterator[None]:
    with patch("kvstore.client.transport.sites.Sites._move", lambda *_: None):
        yield
