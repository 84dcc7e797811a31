"""Bugs of the change stream."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from kvstore.backup_format import reader
from kvstore.node.backup import running_cut
from kvstore.node.txn import cuts
from kvstore.store.engine.change_index import ChangeIndex
from kvstore.store.engine.gaps import Gaps
from kvstore.store.format import keys
from kvstore.store.journal import START, Commit, Journal, Place
from kvstore.store.kv import history
from kvstore.store.machine import Machine
from kvstore.store.ops import INT64_MAX
from kvstore.store.splits import halves
from kvstore.store.stream import timelines
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/backup/test_change_stream.py::"
OVERLAPPING = TESTS + "test_cuts_between_overlapping_transfers_are_whole_and_repeat_nothing"


@planted(0, "a cut is the revisions that the shards happen to have", shown_by=OVERLAPPING, sign="torn")
def cut_takes_no_transaction() -> Iterator[None]:
    with patch.object(
        cuts, "closure", lambda least, *_: ({at: cuts.Part(each) for at, each in least.items()}, set())
    ):
        yield


@planted(
    0,
    "a cut takes a transaction without what came before its votes",
    shown_by=TESTS + "test_a_cut_has_what_a_transaction_has_read",
    sign="torn",
)
def cut_ignores_votes() -> Iterator[None]:
    closure = cuts.closure

    def without_votes(least: Any, committed: Any, commits: Any) -> Any:
        blind = {shard: [each._replace(voted=START) for each in own] for shard, own in commits.items()}
        return closure(least, committed, blind)

    with patch.object(cuts, "closure", without_votes):
        yield


@planted(
    0,
    "a cut overlooks a transaction that was half done before its first round",
    shown_by=TESTS + "test_a_cut_waits_for_the_rest_of_a_transaction_and_holds_up_no_other",
    sign="torn",
)
def cut_forgets_unfinished_commits() -> Iterator[None]:
    closure = cuts.closure
    with patch.object(cuts, "closure", lambda least, _, commits: closure(least, (), commits)):
        yield


@planted(
    0,
    "a cut lists and orders commits by their revisions alone",
    shown_by=TESTS + "test_a_cut_has_the_reader_of_what_it_shows_overwritten",
    sign="not serializable",
)
def cut_overlooks_commits_that_only_read() -> Iterator[None]:
    commits_after = Journal.commits_after

    def by_revisions(journal: Journal, place: Place) -> list[Commit] | None:
        found = commits_after(journal, Place(place.revision, INT64_MAX))
        return found and [
            each._replace(voted=Place(each.voted.revision, 0), committed=Place(each.committed.revision, 1))
            for each in found
        ]

    with patch.object(Journal, "commits_after", by_revisions):
        yield


@planted(
    0,
    "a cut has the summary of a queue ahead of the queue's other changes",
    shown_by=TESTS + "test_a_cut_has_the_items_that_the_summary_of_a_queue_counts",
    sign="not serializable",
)
def cut_has_a_queue_ahead() -> Iterator[None]:
    with patch.object(running_cut, "_never_ahead", lambda commit: commit):
        yield


@planted(0, "the revisions ahead of a cut are read again after it", shown_by=OVERLAPPING, sign="repeated")
def stream_repeats_revisions_ahead() -> Iterator[None]:
    starts = reader._starts
    with patch.object(reader, "_starts", lambda *given: [replace(each, ahead=()) for each in starts(*given)]):
        yield


@planted(
    0,
    "a changed key is read as it is now, and not as of the cut",
    shown_by=TESTS + "test_small_pages_end_inside_a_transaction_and_go_on_in_the_children",
)
def stream_reads_past_its_cut() -> Iterator[None]:
    with patch.object(history.Reader, "replaced_after", lambda self, key, revision, head, *_: head):
        yield


@planted(
    0,
    "a journal that has forgotten changes of leases answers with the rest",
    shown_by=TESTS + "test_leases_are_listed_again_when_their_changes_are_forgotten",
)
def journal_hides_its_gap() -> Iterator[None]:
    after = Journal.leases_after
    with patch.object(
        Journal, "leases_after", lambda self, index: after(self, max(index, self._leases_after))
    ):
        yield


@planted(
    0,
    "the children of a shard do not inherit its change readers' pins",
    shown_by=TESTS + "test_pins_keep_the_history_through_a_split_and_then_expire",
)
def split_drops_reader_pins() -> Iterator[None]:
    with patch.dict(halves.RULES, {keys.CHANGE_READER_PINS: halves.NEITHER}):
        yield


@planted(
    0,
    "a change reader keeps expired history while a disk is full",
    shown_by=TESTS + "test_a_full_disk_and_a_retirement_free_pinned_history",
    sign="the history is freed",
)
def reader_pins_fill_the_disk() -> Iterator[None]:
    with patch.object(Machine, "expired_through", lambda self, clock_ms: 0):
        yield


@planted(
    0,
    "a timeline goes on in the next term",
    shown_by="tests/sim/stories/backup/test_timelines.py::test_a_page_of_another_history_completes_no_cut",
    sign="spliced",
)
def timeline_never_ends() -> Iterator[None]:
    with patch.object(timelines, "end_term", lambda batch: None):
        yield


@planted(
    0,
    "a list at an earlier revision leaves out the keys that were deleted since",
    shown_by="tests/unit/store/test_change_index.py::test_lists_counts_and_events_agree_with_a_model",
)
def index_forgets_deleted_keys() -> Iterator[None]:
    with patch.object(ChangeIndex, "created_or_deleted", lambda *_: iter(())):
        yield


@planted(
    0,
    "a scan jumps over a key that was written among tombstones",
    shown_by="tests/unit/store/engine/test_gaps.py::test_rocksdb_agrees_with_an_engine_without_tombstones",
)
def gap_outlives_a_write() -> Iterator[None]:
    with patch.object(Gaps, "on_write", lambda *_: None):
        yield
