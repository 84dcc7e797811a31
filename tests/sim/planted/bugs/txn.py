"""Bugs in transactions: in locks, votes, decisions, their coordinators and their recovery."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import msgspec

from kvstore.node.backup import cut
from kvstore.node.txn import coordinator as transactions
from kvstore.node.txn import resolver as recovery
from kvstore.node.txn.coordinator import ShardReply
from kvstore.store.kv import compaction, mvcc
from kvstore.store.ops import OPS
from kvstore.store.txn import apply as store_transactions
from kvstore.store.txn.apply import YES
from kvstore.store.txn.intents import Intents
from kvstore.store.txn.ops import PAUSE
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

TRANSACTIONS = "tests/sim/stories/pitfalls/test_transactions.py::"
BACKUP = "tests/sim/stories/backup/test_backup.py::"


@planted(
    32,
    "a shard forgets which requests it has applied as parts of transactions",
    shown_by=TRANSACTIONS
    + "test_pitfall_32_coordinator_learns_what_others_finished_and_a_retry_applies_nothing",
    sign="carried out again",
)
def carried_out_forgotten() -> Iterator[None]:
    with patch.object(store_transactions, "_earlier", lambda batch, whose: None):
        yield


@planted(
    32,
    "a coordinator takes a missing vote for a no, and tries again",
    shown_by=TRANSACTIONS + "test_pitfall_32_a_coordinator_that_gets_no_vote_does_not_report_a_failure",
    sign="reported as not applied",
)
def missing_vote_is_a_no() -> Iterator[None]:
    with patch.object(transactions, "_is_final", lambda vote: not vote.has_state(YES)):
        yield


@planted(
    32,
    "a coordinator commits although a vote is missing",
    shown_by=TRANSACTIONS + "test_pitfall_32_a_coordinator_does_not_commit_without_a_vote",
    sign="half a transfer",
)
def missing_vote_is_a_yes() -> Iterator[None]:
    has_state = ShardReply.has_state

    def believe(self: ShardReply, state: int) -> bool:
        return has_state(self, state) or (state == YES and self.is_missing)

    def result(self: ShardReply) -> list[Any]:
        return [0, YES, [True, None, None]] if self.answer is None else self.answer.result.results[0]

    with patch.object(ShardReply, "has_state", believe), patch.object(ShardReply, "result", property(result)):
        yield


@planted(
    32,
    "a coordinator takes the refusal of a resent prepare for a no, and tries again",
    shown_by=TRANSACTIONS
    + "test_pitfall_32_a_commit_that_the_shards_have_forgotten_is_not_carried_out_again",
    sign="carried out twice",
)
def forgotten_commit_is_a_no() -> Iterator[None]:
    with patch.object(ShardReply, "may_be_forgotten", False):
        yield


@planted(
    24,
    "history is compacted while a backup reads it",
    shown_by=BACKUP + "test_its_pin_keeps_a_slow_backup_readable_under_the_next_leader",
    sign="the backup's revision is compacted",
)
def backup_without_pin() -> Iterator[None]:
    with patch.object(compaction, "_decode_pins", lambda record: {}):
        yield


@planted(
    32,
    "transactions begin while a backup chooses its revisions",
    shown_by=BACKUP + "test_a_transfer_between_the_pauses_of_two_shards_is_backed_up_whole_or_not_at_all",
    sign="a backup is torn",
)
def backup_without_pause() -> Iterator[None]:
    def pause(batch: Any, op: Any) -> list[Any]:
        return [0, op.length_ms > 0, batch.revision, 0]

    kind = OPS[PAUSE]
    with patch.dict(OPS, {PAUSE: kind._replace(apply=pause)}):
        yield


@planted(
    0,
    "a partial backup does not look for transactions that only some of its shards have committed",
    shown_by="tests/sim/stories/backup/test_backup.py::"
    "test_a_partial_backup_passes_a_stuck_transaction_and_waits_for_a_half_done_one",
)
def partial_backup_tears() -> Iterator[None]:
    async def never(*arguments: Any) -> bool:
        return False

    with patch.object(cut, "_is_half_done", never):
        yield


@planted(
    33,
    "a forced no vote is forgotten, and a late prepare is accepted",
    shown_by=TRANSACTIONS + "test_pitfall_33_a_prepare_that_comes_after_its_forced_no_is_refused",
    sign="half a transfer",
)
def forced_no_forgotten() -> Iterator[None]:
    def forget(batch: Any, txid: bytes, not_after_ms: int) -> None:
        batch.intents.write(batch, txid, None)

    with patch.object(store_transactions, "_refuse", forget):
        yield


@planted(
    34,
    "keys that were only compared or read are not locked",
    shown_by=TRANSACTIONS + "test_pitfall_34_compared_key_stays_until_the_decision",
    sign="expired although a transaction holds it",
)
def read_keys_not_held() -> Iterator[None]:
    hold = Intents.hold

    def hold_written(self: Intents, batch: Any, txid: bytes, record: Any) -> None:
        hold(self, batch, txid, msgspec.structs.replace(record, shared=[]))

    with patch.object(Intents, "hold", hold_written):
        yield


@planted(
    35,
    "single writes ignore the locks of transactions",
    shown_by=TRANSACTIONS + "test_pitfall_35_put_waits_or_conflicts_and_its_retry_is_done",
    sign="not a conflict",
)
def writes_pass_locks() -> Iterator[None]:
    write_head, remove = mvcc.write_head, mvcc._remove

    def unlocked(work: Any) -> Any:
        def run(batch: Any, *arguments: Any) -> Any:
            locks, batch.intents.locks = batch.intents.locks, {}
            try:
                return work(batch, *arguments)
            finally:
                batch.intents.locks = locks

        return run

    with (
        patch.object(Intents, "meets", lambda self, ops: False),
        patch.object(mvcc, "write_head", unlocked(write_head)),
        patch.object(mvcc, "_remove", unlocked(remove)),
    ):
        yield


@planted(
    35,
    "reads return the value from before a transaction that is already decided elsewhere",
    shown_by=TRANSACTIONS + "test_pitfall_35_put_waits_or_conflicts_and_its_retry_is_done",
    sign="not a conflict",
)
def reads_pass_locks() -> Iterator[None]:
    with patch.object(Intents, "writers_met", lambda self, query: frozenset()):
        yield


@planted(
    45,
    "recovery commits a prepared transaction without asking for the other votes",
    aim=Aim(faults=("unheard_coordinator",), clients=("transactions",), nodes=3),
)
def recovery_asks_nobody() -> Iterator[None]:
    async def commit(self: Any, shard: Any, txid: bytes, pending: Any, *, force: bool) -> None:
        await self._commit(txid, pending, True)

    with patch.object(recovery.TxnResolver, "_decide", commit):
        yield


@planted(
    45,
    "recovery aborts a prepared transaction without forcing a no vote",
    aim=Aim(faults=("unheard_coordinator", "kill"), clients=("transactions",), nodes=3),
)
def recovery_drops_at_once() -> Iterator[None]:
    async def drop(self: Any, shard: Any, txid: bytes, pending: Any, *, force: bool) -> None:
        await self._abort(txid, pending)

    with patch.object(recovery.TxnResolver, "_decide", drop):
        yield


@planted(
    45,
    "the transactions of a dead coordinator are never resolved",
    aim=Aim(faults=("kill",), clients=("transactions",), nodes=3),
)
def nobody_recovers() -> Iterator[None]:
    with patch.object(recovery.TxnResolver, "_look_at", lambda self, replica, now: None):
        yield


@planted(
    32,
    "a coordinator takes a prepare that was turned away unread for proof that the request is new",
    shown_by=TRANSACTIONS + "test_pitfall_32_a_retry_behind_waiting_writes_gets_its_first_answer",
    sign="lacks its first answer",
)
def unread_prepare_rules_out_earlier() -> Iterator[None]:
    with patch.object(ShardReply, "rules_out_earlier", True):
        yield
