"""Choosing the revisions at which a backup reads, against shards with scripted answers."""

from typing import Any

import pytest

from kvstore.base.runtime.promises import Promise, spawn
from kvstore.errors import NoLeader, Unavailable
from kvstore.node.backup.cut import AGAIN_S, CutPoint, cut
from kvstore.node.replication.calls import ReadAnswer
from kvstore.store.majority_loss.queries import TxnPage, TxnRow
from kvstore.store.results import OK
from kvstore.store.txn.apply import COMMITTED, YES
from kvstore.store.txn.ops import PAUSE
from kvstore.types import ShardId
from tests.support.api_node import StubRuntime
from tests.support.scripted_shards import CLOCK_MS, Shards, X, Y, Z


class Desk:
    def __init__(self) -> None:
        self.runtime = StubRuntime()
        self.shards = Shards(self.runtime)
        self.open = {X: 0, Y: 0, Z: 0}
        self.lost: set[ShardId] = set()
        """Shards whose pause is not in force."""
        self.shards.script = self.say

    def say(self, shard: ShardId, op: list[Any]) -> list[Any]:
        assert op[0] == PAUSE
        return [OK, shard not in self.lost and op[2] > 0, 10 + shard, self.open[shard]]

    def cut(self, deadline_s: float = 10.0) -> Promise[dict[ShardId, CutPoint]]:
        return spawn(cut(self.shards, self.runtime, (X, Y, Z), self.runtime.now() + deadline_s))  # type: ignore[arg-type]

    def ended(self) -> list[ShardId]:
        return [shard for shard, op in self.shards.ops(PAUSE) if op[2] == 0]


def test_every_shard_names_its_revision_and_goes_on() -> None:
    desk = Desk()
    found = desk.cut().result()
    assert found == {shard: CutPoint(10 + shard, CLOCK_MS + shard, 0) for shard in (X, Y, Z)}
    assert desk.ended() == [X, Y, Z]


def test_open_transactions_are_waited_for() -> None:
    desk = Desk()
    desk.open[Y] = 2
    found = desk.cut()
    desk.runtime.run(0.5)
    assert not found.is_done
    desk.open[Y] = 0
    desk.runtime.run(0.1)
    assert found.is_done


def test_a_transaction_that_stays_open_ends_the_pause_and_the_cut_is_retried() -> None:
    desk = Desk()
    desk.open[Y] = 1
    found = desk.cut()
    desk.runtime.run(1.1)
    assert desk.ended() == [X, Y, Z]
    desk.open[Y] = 0
    desk.runtime.run(AGAIN_S)
    assert found.result()[Y].revision == 10 + Y
    assert len({op[1] for _, op in desk.shards.ops(PAUSE)}) == 2, "each try is a pause of its own"


def test_revisions_do_not_count_where_a_pause_was_over_before_all_were_named() -> None:
    desk = Desk()
    desk.open[Y] = 1
    found = desk.cut()
    desk.lost.add(X)
    desk.open[Y] = 0
    desk.runtime.run(0.5)
    assert not found.is_done
    desk.lost.clear()
    desk.runtime.run(AGAIN_S)
    assert found.is_done


def test_the_cut_fails_at_its_deadline() -> None:
    desk = Desk()
    desk.lost.add(Z)
    found = desk.cut(deadline_s=5.0)
    desk.runtime.run(6.0)
    with pytest.raises(Unavailable, match="stayed open"):
        found.result()


def test_the_cut_fails_if_a_shard_has_no_leader() -> None:
    desk = Desk()
    desk.shards.script = lambda shard, op: NoLeader("nobody") if shard == Y else desk.say(shard, op)
    with pytest.raises(NoLeader):
        desk.cut().result()
    assert desk.ended() == [X, Y, Z]


def partial_cut(desk: Desk, txns: dict[ShardId, list[TxnRow]]) -> Promise[dict[ShardId, CutPoint]]:
    """A cut of X and Y, whose lists of transactions come one row to a page."""

    def read(shard: ShardId, query: Any, consistency: str, deadline: float) -> Promise[ReadAnswer]:
        rest = [row for row in txns[shard] if row.txid > query.after]
        promise: Promise[ReadAnswer] = Promise()
        desk.runtime.call_later(
            0.1, promise.resolve, ReadAnswer(shard, TxnPage(None, rest[:1], len(rest) > 1), 0)
        )
        return promise

    desk.shards.read = read  # type: ignore[attr-defined]
    return spawn(cut(desk.shards, desk.runtime, (X, Y), desk.runtime.now() + 20, is_partial=True))  # type: ignore[arg-type]


def test_a_partial_cut_leaves_out_a_transaction_that_waits_for_a_missing_shard() -> None:
    desk = Desk()
    desk.open[Y] = 1
    found = partial_cut(desk, {X: [TxnRow(b"a", COMMITTED, [], None)], Y: [TxnRow(b"b", YES, [], None)]})
    desk.runtime.run(1.5)
    assert found.result()[Y] == CutPoint(10 + Y, CLOCK_MS + Y, 1)


def test_a_partial_cut_waits_for_a_commit_that_only_one_of_its_shards_has() -> None:
    desk = Desk()
    desk.open[Y] = 1
    txns = {
        X: [TxnRow(b"a", COMMITTED, [], None), TxnRow(b"b", COMMITTED, [], None)],
        Y: [TxnRow(b"b", YES, [], None)],
    }
    found = partial_cut(desk, txns)
    desk.runtime.run(5.0)
    assert not found.is_done
    desk.open[Y] = 0
    desk.runtime.run(AGAIN_S + 1.5)
    assert found.result()[Y].prepared_count == 0


def test_a_partial_cut_is_void_if_a_shard_decides_while_it_is_taken() -> None:
    desk = Desk()
    desk.open[Y] = 1
    found = partial_cut(
        desk, {X: [TxnRow(b"b", COMMITTED, [], None)], Y: [TxnRow(b"b", COMMITTED, [], None)]}
    )
    desk.runtime.run(1.05)
    desk.open[Y] = 0
    desk.runtime.run(0.5)
    assert not found.is_done
    desk.runtime.run(AGAIN_S)
    assert found.result()[Y].prepared_count == 0
