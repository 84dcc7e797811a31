"""Bugs that make a scan split a transaction, or a watch after it repeat a change."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.node.txn import cuts
from kvstore.node.watch import positions
from kvstore.node.watch.watcher import Watcher
from kvstore.service.keys import scans
from kvstore.service.keys.scan_cuts import Search
from kvstore.store.journal import START, Journal, Place
from kvstore.store.kv.queries import RangeCommits, RangeQuery
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

BANK = Aim(faults=(), clients=("scans",), fault_s=10.0)
TESTS = "tests/sim/stories/service/test_whole_scans.py::"


@planted(0, "a scan shows the revisions that the shards happen to have", aim=BANK)
def scan_takes_no_cut() -> Iterator[None]:
    async def first_pages(*_: Any) -> dict[Any, Any]:
        return {}

    with patch.object(Search, "cut_from", first_pages):
        yield


@planted(0, "a cursor lacks the revisions ahead", aim=BANK)
def cursor_forgets_revisions_ahead() -> Iterator[None]:
    part_in = scans._part_in
    with patch.object(scans, "_part_in", lambda entry: cuts.Part(part_in(entry).revision)):
        yield


@planted(0, "a watch repeats the revisions that its scan has shown ahead", aim=BANK)
def watch_repeats_revisions_ahead() -> Iterator[None]:
    with patch.object(Watcher, "_was_scanned", lambda *_: False):
        yield


@planted(
    0,
    "the positions of a watch lack the revisions that it has yet to skip",
    shown_by=TESTS + "test_a_watch_after_a_scan_tells_each_change_once_wherever_it_resumes",
)
def resumed_watch_repeats_revisions_ahead() -> Iterator[None]:
    def sealed(self: Watcher, ats: Any) -> str:
        return positions.seal_all(list(ats.values()))

    with patch.object(Watcher, "_sealed", sealed):
        yield


@planted(
    0,
    "a scan's last round does not wait for the rest of a transaction",
    shown_by=TESTS + "test_a_scan_waits_for_the_rest_of_a_transaction_and_holds_up_no_writer",
    sign="torn",
)
def scan_skips_a_prepared_part() -> Iterator[None]:
    with patch.object(RangeCommits, "conflicting_keys", lambda *_: ()):
        yield


@planted(
    0,
    "a count waits only for the locks before the first hidden prefix",
    shown_by=TESTS + "test_a_count_waits_for_a_transaction_behind_a_hidden_prefix",
    sign="torn",
)
def count_overlooks_later_locks() -> Iterator[None]:
    conflicting = RangeQuery.conflicting_keys

    def before_end(self: Any, locked: Any) -> Any:
        return [key for key in conflicting(self, locked) if self.end is None or key < self.end]

    with patch.object(RangeQuery, "conflicting_keys", before_end):
        yield


@planted(
    0,
    "a cut takes no commit that wrote nothing in the shard of a later vote",
    shown_by=TESTS + "test_a_scan_has_the_reader_of_what_a_shown_transaction_overwrites",
    sign="not serializable",
)
def cut_orders_by_revisions_alone() -> Iterator[None]:
    is_within = cuts._is_within
    with patch.object(cuts, "_is_within", lambda commit, place: is_within(commit, Place(place.revision, 0))):
        yield


@planted(
    0,
    "a restarted replica says that it remembers all commits",
    shown_by=TESTS + "test_a_scan_begins_again_if_a_replica_has_forgotten_a_commit",
    sign="torn",
)
def journal_hides_a_restart() -> Iterator[None]:
    create = Journal.__init__

    def from_the_start(self: Journal, meta: Any) -> None:
        create(self, meta)
        self._commits_after = START

    with patch.object(Journal, "__init__", from_the_start):
        yield
