"""The outcome of transactions after some shards have lost committed entries."""

import pytest

from kvstore.node.majority_loss.transactions import Known, Settlement, Torn, TxnLedger, questions, settle
from kvstore.store.txn.apply import COMMITTED, NO, YES
from kvstore.store.txn.ops import Ask, Decide
from kvstore.types import ShardId

TXID = b"t"
LIMIT = 500
A, B, C = ShardId(0), ShardId(1), ShardId(2)
PARTICIPANTS = [[A, LIMIT], [B, LIMIT]]
HOLDS, FAILS = [True, None, None], [False, None, None]
AT_30 = [True, 30]


def known(state: int, detail: object = None) -> Known:
    return Known(state, [] if state == NO else PARTICIPANTS, detail)


def settled(
    a: Known | None, b: Known | None, *, b_clock: int = 400, a_lives: bool = False, b_lives: bool = False
) -> Settlement:
    ledgers = {
        A: TxnLedger(400, not a_lives, {} if a is None else {TXID: a}),
        B: TxnLedger(b_clock, not b_lives, {} if b is None else {TXID: b}),
        C: TxnLedger(400, True, {}),
    }
    return settle(ledgers)


COMMIT, DROP = Decide(TXID, True, True), Decide(TXID, False, False)


def test_a_prepared_shard_follows_a_shard_that_has_applied_it() -> None:
    assert settled(known(COMMITTED, AT_30), known(YES, HOLDS)) == ({B: [COMMIT]}, [])


def test_prepared_everywhere_it_is_decided_by_the_votes() -> None:
    assert settled(known(YES, HOLDS), known(YES, HOLDS)) == ({A: [COMMIT], B: [COMMIT]}, [])
    either = Decide(TXID, True, False)
    assert settled(known(YES, HOLDS), known(YES, FAILS)) == ({A: [either], B: [either]}, [])
    faulty = [True, [0, [2]], None]
    found, torn = settled(known(YES, HOLDS), known(YES, faulty))
    assert (found[A][0].commit, torn) == (False, [])  # type: ignore[union-attr]


def test_not_prepared_everywhere_it_is_dropped_for_good() -> None:
    refusal = Ask(TXID, LIMIT, True)
    assert settled(known(YES, HOLDS), None) == ({A: [DROP], B: [refusal]}, [])
    assert settled(known(YES, HOLDS), known(NO)) == ({A: [DROP]}, [])


def test_carried_out_here_and_lost_there_it_is_torn() -> None:
    torn = [Torn(TXID, {A: 30}, [B])]
    assert settled(known(COMMITTED, AT_30), None) == ({}, torn)
    assert settled(known(COMMITTED, AT_30), None, a_lives=True) == ({}, torn)
    assert settled(known(COMMITTED, AT_30), known(NO)) == ({}, torn)


def test_a_copy_that_came_past_the_not_after_has_forgotten_what_is_over() -> None:
    assert settled(known(COMMITTED, AT_30), None, b_clock=LIMIT + 1) == ({}, [])


def test_prepared_here_and_maybe_forgotten_there_it_may_be_torn() -> None:
    found = settled(known(YES, HOLDS), None, b_clock=LIMIT + 1)
    assert found == ({A: [DROP]}, [Torn(TXID, {B: 0}, [A])])


def test_shards_that_lost_nothing_find_out_by_themselves() -> None:
    assert settled(known(COMMITTED, AT_30), known(YES, HOLDS), b_lives=True) == ({}, [])
    assert settled(known(YES, HOLDS), known(YES, HOLDS), a_lives=True, b_lives=True) == ({}, [])


@pytest.mark.parametrize(
    ("a", "b_clock", "asked"),
    [
        (known(YES, HOLDS), 400, [(B, Ask(TXID, LIMIT, True))]),
        (known(YES, HOLDS), LIMIT + 1, []),
        (known(COMMITTED, AT_30), 400, []),
    ],
)
def test_a_living_shard_that_may_still_prepare_it_is_asked_first(
    a: Known, b_clock: int, asked: list[object]
) -> None:
    ledgers = {A: TxnLedger(400, True, {TXID: a}), B: TxnLedger(b_clock, False, {})}
    assert list(questions(ledgers)) == asked
