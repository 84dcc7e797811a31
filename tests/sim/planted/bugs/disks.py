"""Bugs in what a cluster does about full disks."""

from collections.abc import Iterator
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.backup_format.reader import Reader
from kvstore.node.backup.change_readers import ChangeReaders
from kvstore.node.disk import maintenance, manual_compaction
from kvstore.node.disk.full_nodes import FullNodes
from kvstore.node.disk.history_room import HistoryRoom
from kvstore.node.disk.manual_compaction import ManualCompaction
from kvstore.node.disk.overdue import Overdue
from kvstore.node.meta import balancer
from kvstore.node.replication.disk_guard import DiskGuard
from kvstore.node.replication.routing.router import Router
from kvstore.ports.redis.service.execution import job_pops
from kvstore.service.backup.full import Backups
from kvstore.store.kv import compaction
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

STAGED = "tests/sim/stories/repair/test_full_disks.py::"
YIELDING = "tests/sim/stories/repair/test_yielding_history.py::"
PACED = "tests/sim/stories/repair/test_paced_deletes.py::"


def _day(kind: str) -> Aim:
    return Aim("bad-day", ("full disk", kind))


@planted(13, "only writes compact the history", aim=_day("full disks"), sign="disks stay full")
def history_waits_for_writes() -> Iterator[None]:
    with patch.object(Overdue, "sweep", lambda overdue: None):
        yield


@planted(
    13,
    "old versions never give way",
    aim=Aim("together", ("overwriting",), fault_s=15.0, nodes=3),
    sign="history has filled",
)
def history_never_yields() -> Iterator[None]:
    with patch.object(HistoryRoom, "_majority_bytes", return_value=0):
        yield


@planted(
    13,
    "a change reader's pin advances only with time and revisions",
    shown_by=YIELDING + "test_the_pin_of_a_change_reader_advances_by_bytes",
    sign="writes are refused",
)
def pin_ignores_bytes() -> Iterator[None]:
    is_due = Reader._is_due
    with patch.object(Reader, "_is_due", lambda self, stored, _, now_s: is_due(self, stored, 0, now_s)):
        yield


@planted(13, "the last delete keeps its values for good", aim=_day("full disks"), sign="disks stay full")
def newest_change_is_never_compacted() -> Iterator[None]:
    with patch.object(compaction._Record, "is_large", False):
        yield


@planted(13, "a full node does not rewrite its files", aim=_day("full disks"), sign="disks stay full")
def files_are_never_rewritten() -> Iterator[None]:
    with patch.object(ManualCompaction, "sweep", lambda _: None):
        yield


@planted(13, "a full node keeps a long log for slow peers", aim=_day("full disks"), sign="disks stay full")
def full_disk_keeps_its_log() -> Iterator[None]:
    with patch.object(maintenance, "FULL_LOG_SHARE", 0.01):
        yield


@planted(13, "a reclaim leaves the history", aim=_day("reclaim"), sign="frees too little")
def reclaim_keeps_history() -> Iterator[None]:
    catch_up = compaction.Compaction.catch_up
    with patch.object(compaction.Compaction, "catch_up", lambda self, batch, _: catch_up(self, batch, 0)):
        yield


@planted(13, "a leader with room lets its followers run out", aim=_day("full disks"), sign="has run out")
def leader_minds_only_its_own_disk() -> Iterator[None]:
    with patch.object(Router, "refuses_growth", lambda router, replica: router.is_read_only):
        yield


@planted(13, "a full node leads on and refuses writes", aim=_day("one full disk"), sign="full disk")
def full_node_keeps_leading() -> Iterator[None]:
    with patch.object(FullNodes, "on_measured", lambda self, is_full: self._router.set_read_only(is_full)):
        yield


@planted(
    13, "the balancer gives a full node leaderships", aim=_day("one full disk"), sign="leads with a full"
)
def full_node_gets_leaderships() -> Iterator[None]:
    observe = balancer.observe
    with (
        patch.object(balancer, "observe", lambda *given: replace(observe(*given), full=frozenset())),
        patch.object(FullNodes, "shuns", lambda *_: False),
    ):
        yield


@planted(0, "the pins of a finished backup only expire", aim=_day("backups"), sign="block a split")
def backup_keeps_its_pins() -> Iterator[None]:
    async def release_nothing(*_: object) -> None:
        return None

    with patch.object(Backups, "release", release_nothing):
        yield


@planted(
    13,
    "deletes use up the rest of a full disk",
    shown_by=f"{STAGED}test_deletes_wait_for_a_rewrite_once_they_have_used_an_eighth_of_a_full_disk",
    sign="was not held",
)
def deletes_are_never_held() -> Iterator[None]:
    with patch.object(manual_compaction, "GROWTH_SHARE", 100.0):
        yield


@planted(13, "expiry and leases go around the disk's guard", aim=_day("mass expiry"), sign="the last byte")
def background_deletes_are_not_paced() -> Iterator[None]:
    with patch.object(DiskGuard, "_lets_pass", lambda *_: True):
        yield


@planted(13, "a leader paces deletes by its own disk alone", aim=_day("mass expiry"), sign="the last byte")
def allowances_of_followers_are_ignored() -> Iterator[None]:
    credits_of = DiskGuard._credits_of

    def own(self, replica):
        return {node: each for node, each in credits_of(self, replica).items() if node == self._host.me}

    with patch.object(DiskGuard, "_credits_of", own):
        yield


@planted(
    13,
    "a full standby refuses deletes",
    shown_by=f"{PACED}test_a_full_standby_takes_deletes_and_the_smaller_puts_beside_them",
    sign="disk-full",
)
def full_standby_stages_nothing() -> Iterator[None]:
    with patch.object(DiskGuard, "_frees_standby", lambda *_: False):
        yield


@planted(
    0,
    "the change stream carries the puts of keys that the same cut deletes",
    shown_by=f"{PACED}test_a_full_standby_that_is_far_behind_takes_the_deletes_of_all_keys",
    sign="disk-full",
)
def stream_keeps_deleted_puts() -> Iterator[None]:
    with patch("kvstore.store.kv.history.Reader.next_marked", lambda *_: 0):
        yield


@planted(
    0,
    "a reclaim cuts off a mirror without need",
    shown_by=f"{STAGED}test_a_reclaim_spares_a_change_reader_that_is_behind",
    sign="was cut off",
)
def reclaim_ignores_change_readers() -> Iterator[None]:
    with patch.object(ChangeReaders, "behind", lambda *_: []):
        yield


CELERY = "tests/sim/stories/repair/test_paced_deletes.py::test_celery_"


@planted(
    13,
    "a full disk refuses Celery's record of a popped job",
    shown_by=CELERY + "records_a_job_that_it_popped_before_the_disk_filled_and_the_leader_changed",
    sign="job is lost",
)
def celery_record_is_refused() -> Iterator[None]:
    with patch.object(job_pops, "records_job", lambda command: False):
        yield


@planted(
    13,
    "a full disk hands out Celery's jobs without room for their records",
    shown_by=CELERY + "gets_no_job_once_the_margin_is_used_up_but_records_the_one_that_it_has",
    sign="without room",
)
def celery_pop_is_free() -> Iterator[None]:
    with patch.object(job_pops, "pops_job", lambda command, reply: False):
        yield
