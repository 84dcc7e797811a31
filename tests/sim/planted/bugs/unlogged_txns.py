"""Bugs in the reads and refutations that stay out of the log, and in the reads of `transact`."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.client.base.txn import BaseTransaction
from kvstore.client.state_reader import Earlier
from kvstore.node.txn import unlogged
from kvstore.node.txn.outcome import CommittedTxn
from kvstore.node.txn.unlogged import UnloggedTxns
from kvstore.store.txn import queries
from kvstore.store.txn.queries import Overtaken, ReadKeys
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

STORIES = "tests/sim/stories/service/test_unlogged_txns.py::"
PURSES = Aim(faults=(), clients=("purses",), nodes=3, fault_s=10.0)


@planted(
    32,
    "a commit is refuted by the change that its own earlier try has made",
    shown_by=STORIES + "test_the_retry_of_an_applied_commit_is_not_refuted_by_its_own_change",
    sign="reported as lost",
)
def refutation_ignores_earlier_try() -> Iterator[None]:
    with patch.object(unlogged, "Overtaken", lambda wanted, identity: Overtaken(wanted, None)):
        yield


@planted(
    0,
    "a round of reads does not ask whether its keys have changed since it began",
    shown_by=STORIES + "test_a_transfer_between_the_queries_of_a_round_is_shown_whole",
    sign="half a transfer",
)
def round_ignores_since() -> Iterator[None]:
    with patch.object(queries, "_is_unchanged", lambda *arguments: True):
        yield


@planted(
    0,
    "a round of reads takes every absent key for unchanged",
    shown_by=STORIES + "test_a_key_that_moves_between_the_queries_of_a_round_is_found",
    sign="in neither place",
)
def absent_key_counts_as_unchanged() -> Iterator[None]:
    is_unchanged = queries._is_unchanged

    def believe(machine: Any, key: bytes, head: bytes | None, since: int | None) -> bool:
        return head is None or is_unchanged(machine, key, head, since)

    with patch.object(queries, "_is_unchanged", believe):
        yield


@planted(
    35,
    "a round of reads does not wait for prepared writers",
    shown_by=STORIES + "test_a_read_waits_for_a_transfer_that_only_one_shard_has_committed",
    sign="half a transfer",
)
def round_passes_prepared_writers() -> Iterator[None]:
    with patch.object(ReadKeys, "conflicting_keys", lambda self, locked: ()):
        yield


@planted(0, "a function's read does not check its earlier reads", aim=PURSES)
def read_ignores_earlier_reads() -> Iterator[None]:
    with patch.object(BaseTransaction, "_binding_reads", Earlier({})):
        yield


@planted(
    0,
    "a read as of an earlier one shows the newest state",
    shown_by=STORIES + "test_a_read_as_of_an_earlier_one_shows_no_later_change",
    sign="a later change is shown",
)
def as_of_ignores_changes() -> Iterator[None]:
    async def read_now(self: UnloggedTxns, plan: Any, as_of: Any, deadline: float) -> Any:
        return await self._round(plan, {}, deadline) or CommittedTxn(False, [], {}, {})

    with patch.object(UnloggedTxns, "read_as_of", read_now):
        yield
