"""Bugs in the ranges of transactions."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.client.base import txn
from kvstore.store.txn import queries
from kvstore.store.txn.intents import Intents
from kvstore.store.txn.queries import ReadKeys
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

STORIES = "tests/sim/stories/service/test_txn_ranges.py::"
SEATS = Aim(faults=(), clients=("seats",), nodes=3, fault_s=10.0)


@planted(0, "a commit does not compare the ranges that its function has read", aim=SEATS, sign="write skew")
def commit_forgets_ranges() -> Iterator[None]:
    attempt = txn.attempt

    def without_ranges(reads: Any, then: Any, conditions: Any = (), **more: Any) -> Any:
        return attempt(reads, then, **more)

    with patch.object(txn, "attempt", without_ranges):
        yield


@planted(
    0, "a prepare does not lock the ranges that it has counted", aim=SEATS, sign="locked range|write skew"
)
def range_is_not_locked() -> Iterator[None]:
    with patch.object(Intents, "_lock_spans", lambda self, txid, spans: None):
        yield


@planted(0, "a count passes a prepared insert", aim=SEATS, sign="locked range|write skew")
def count_passes_prepared_insert() -> Iterator[None]:
    with patch.object(Intents, "is_written_within", lambda self, spans: False):
        yield


@planted(
    0,
    "a round of reads takes every range for unchanged",
    shown_by=STORIES + "test_a_key_that_moves_between_the_queries_of_a_round_is_counted_once",
    sign="a count that never was",
)
def range_counts_as_unchanged() -> Iterator[None]:
    with patch.object(queries, "_has_same_keys", lambda *arguments: True):
        yield


@planted(
    35,
    "a round of reads does not wait for prepared inserts",
    shown_by=STORIES + "test_a_count_waits_for_a_move_that_only_one_shard_has_committed",
    sign="a count that never was",
)
def round_passes_prepared_inserts() -> Iterator[None]:
    with patch.object(ReadKeys, "conflicting_keys", lambda self, locked: (*self.whole, *self.bare)):
        yield


@planted(
    0,
    "expiry does not wait for a locked range",
    shown_by=STORIES + "test_a_ttl_ends_in_a_range_that_is_never_without_a_lock",
    sign="never expires",
)
def expiry_claims_nothing() -> Iterator[None]:
    with patch.object(Intents, "spares", lambda self, key, code: self.holds(key)):
        yield
