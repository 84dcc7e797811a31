"""Planted bugs of applying an entry in slices."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.replication import unapplied
from kvstore.store.engine.head_cache import HeadCache
from kvstore.store.txn.intents import Intents
from kvstore.store.write_batch import WriteBatch
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/replication/test_slices.py::"


@planted(
    0,
    "reads between two slices use the cache of heads, which is ahead",
    shown_by=TESTS + "test_no_read_sees_half_of_an_entry",
    sign="half of an entry",
)
def cache_read_between_slices() -> Iterator[None]:
    with patch.object(HeadCache, "pause", lambda cache, is_written: None):
        yield


@planted(
    0,
    "readers see a transaction's locks released before they see its writes",
    shown_by=TESTS + "test_a_read_waits_for_a_transaction_until_its_last_slice",
    sign="passed the transaction",
)
def locks_released_between_slices() -> Iterator[None]:
    with patch.object(Intents, "_remember", lambda intents: None):
        yield


@planted(
    0,
    "a pause writes the new heads ahead too",
    shown_by=TESTS + "test_a_replica_that_is_flushed_and_loses_power_in_an_entry_applies_it_again",
    sign="differ",
)
def heads_written_ahead() -> Iterator[None]:
    pause = WriteBatch.pause

    def write_heads(batch):
        batch.engine.write({key: head for key, head in batch.writes.items() if key[:1] == b"h"})
        return pause(batch)

    with patch.object(WriteBatch, "pause", write_heads):
        yield


@planted(
    0,
    "the copy for a split misses what is written ahead",
    shown_by=TESTS + "test_the_children_of_a_split_get_the_versions_that_were_written_ahead",
    sign="old version is lost",
)
def split_misses_writes_ahead() -> Iterator[None]:
    pause = WriteBatch.pause
    with patch.object(WriteBatch, "pause", lambda batch: pause(batch) and {}):
        yield


@planted(
    0,
    "a follower takes entries however many it has yet to apply",
    shown_by="tests/sim/stories/replication/test_unapplied.py::test_it_stops_at_the_bound",
    sign="the backlog has no bound",
)
def unapplied_without_bound() -> Iterator[None]:
    with patch.object(unapplied, "is_over_bound", lambda *_: False):
        yield
