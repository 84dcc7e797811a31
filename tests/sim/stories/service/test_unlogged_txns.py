"""Reads and refutations that stay out of the log show only states that the store has had."""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import msgspec
import pytest

from kvstore.client import op, when
from kvstore.client.blocking.txn import Transaction
from kvstore.client.transactions import commit
from kvstore.errors import NotApplied
from tests.sim.stages.answers import IDENTITY, answer_around, answer_of
from tests.sim.stages.bank import JSON, OPENING, Bank, get, incr, put
from tests.sim.stages.recovering import leave_behind, lose, recover
from tests.sim.stages.rivals import rivals_in
from tests.sim.stages.script import N1, N2, N3
from tests.sim.stages.standby import Standby, cut, keys
from tests.sim.world.kvctl import virtual_transactions
from tests.sim.world.threads import Event
from tests.sim.world.txn_driver import TxnDriver


def values_of(answer: Any) -> list[str | None]:
    return [each.get("value") for each in answer["results"]]


def unchanged(bank: Bank, key: str) -> dict[str, Any]:
    return {"key": key, "revision": {"eq": int(bank.script.get(N1, key).headers["KV-Revision"])}}


def read_around(bank: Bank, names: list[str], change: Callable[[], object]) -> list[str | None]:
    return values_of(answer_around(bank, [get(name) for name in names], [], change))


# ---- rounds


def test_a_transfer_between_the_queries_of_a_round_is_shown_whole() -> None:
    bank = Bank()
    found = read_around(bank, bank.accounts[:2], lambda: answer_of(bank, bank.transfer(N3)))
    assert sum(map(int, found)) == 2 * OPENING, "half a transfer"


@pytest.mark.slow
def test_a_read_does_not_show_a_later_put_without_the_earlier_one() -> None:
    bank = Bank()
    accounts = bank.accounts[:2]
    found = read_around(bank, accounts, lambda: [bank.script.put(N3, each, "new") for each in accounts])
    assert found == ["new", "new"], "the second put without the first"


@pytest.mark.slow
def test_a_key_that_moves_between_the_queries_of_a_round_is_found() -> None:
    bank = Bank()
    here, there = bank.key_in(0, "place"), bank.key_in(1, "place")
    bank.script.put(N1, there, "coin")
    found = read_around(
        bank, [here, there], lambda: bank.ask(N3, [{"op": "delete", "key": there}, put(here, "coin")])
    )
    assert found == ["coin", None], "the coin is in neither place"


@pytest.mark.slow
def test_a_read_waits_for_a_transfer_that_only_one_shard_has_committed() -> None:
    bank = Bank()
    bank.lose_decisions(N2)
    bank.transfer(N3)
    bank.script.run(0.2)
    assert (bank.is_held(0), bank.is_held(1)) == (False, True)
    pending = bank.send(N1, [get(account) for account in bank.accounts[:2]])
    bank.script.run(0.1)
    bank.script.mend()
    assert values_of(answer_of(bank, pending)) == [str(OPENING - 1), str(OPENING + 1)], "half a transfer"


@pytest.mark.slow
def test_a_read_as_of_an_earlier_one_shows_no_later_change() -> None:
    bank = Bank()
    first, second, other = *bank.accounts[:2], bank.key_in(1, "other")
    as_of = answer_of(bank, bank.send(N1, [get(other)], [unchanged(bank, first)]))["as_of"]
    answer_of(bank, bank.transfer(N3))

    def succeeds(key: str) -> bool:
        body = msgspec.json.encode({"then": [get(key)], "as_of": as_of})
        return answer_of(bank, bank.script.send(N2, "POST", "/v1/txn", body, JSON))["succeeded"]

    assert succeeds(other)
    assert not succeeds(second), "a later change is shown"


# ---- refutations


@pytest.mark.slow
def test_the_retry_of_an_applied_commit_is_not_refuted_by_its_own_change() -> None:
    bank = Bank()
    for sequence, accounts in enumerate((bank.accounts[:2], bank.accounts[:1]), 1):
        compares, steps = [unchanged(bank, each) for each in accounts], [incr(each, 1) for each in accounts]
        for name in (N3, N1, N2, N3):
            pending = bank.send(name, steps, compares, **IDENTITY | {"KV_Sequence": str(sequence)})
            assert answer_of(bank, pending)["succeeded"], "an applied commit is reported as lost"
            bank.script.run(0.2)
    assert bank.balances() == [OPENING + 2, OPENING + 1, OPENING]


@pytest.mark.slow
@pytest.mark.parametrize("splits", [False, True])
@pytest.mark.parametrize("step", [get, partial(incr, by=1)], ids=["reads", "writes"])
def test_a_retry_is_not_refuted_by_a_shard_in_which_it_only_compared(step: Any, splits: bool) -> None:
    bank = Bank()
    steps, compares = [step(bank.accounts[0])], [unchanged(bank, bank.accounts[1])]
    first = answer_of(bank, bank.send(N3, steps, compares, **IDENTITY))
    bank.script.put(N1, bank.accounts[1], "changed")
    if splits:
        bank.script.split(8)
    bank.script.run(0.5)
    again = answer_of(bank, bank.send(N1, steps, compares, **IDENTITY))
    assert (again["succeeded"], values_of(again)) == (True, values_of(first))


# ---- other histories


@pytest.mark.slow
@pytest.mark.parametrize("earlier_count", [1, 2], ids=["by compares", "as of the earlier read"])
def test_a_function_does_not_join_reads_from_before_and_after_a_recovery(earlier_count: int) -> None:
    """n1 lacks a transfer within shard 1. The function reads its first half, and then only n1 is left."""
    bank = Bank()
    script, source, target = bank.script, bank.accounts[1], bank.key_in(1, "other")
    script.put(N1, target, str(OPENING))
    script.run(0.2)
    leave_behind(script, 1)
    assert bank.ask(N2, [incr(source, -1), incr(target, 1)]).status == 200
    has_read, is_recovered, seen = Event(), Event(), []

    def audit(txn: Transaction) -> None:
        first = [txn.get(each) for each in (source, bank.accounts[2])[:earlier_count]][0]
        has_read.set()
        is_recovered.wait()
        seen.append([int(first.value), int(txn.get(target).value)])

    with rivals_in(script) as rivals:
        client = rivals.client(N2, N1)
        client.timeout_s = 60.0
        future = client.start(lambda: client.transact(audit))
        script.run_until(has_read.is_set, 10.0, "the function reads")
        lose(script, N2, N3)
        script.mend()
        script.run(2.0)
        recover(script)
        script.fill(N1, 20)
        is_recovered.set()
        rivals.result(future)
    assert seen == [[OPENING, OPENING]]


@pytest.mark.slow
def test_a_standby_neither_reads_several_keys_nor_refutes_a_commit() -> None:
    """Its mirror takes no locks, and its revisions are not the source's."""
    standby, names = Standby(nodes=3, shards=4), [f"k{number}" for number in range(8)]
    standby.claim()
    standby.feed(keys(*((name, "1") for name in names)), cut(1))
    client = TxnDriver(standby.cluster, Random(1))
    client.core.accepts_stale = True
    hopeless = commit([when(names[0]).revision.eq(1)], [op.put(name, "2") for name in names], [])
    with virtual_transactions(standby.world):
        for work in (
            lambda: client.get_all(*names),
            lambda: client.transact(lambda txn: [txn.get(name) for name in names]),
            lambda: client.call(hopeless, None),
        ):
            future = client.start(work)
            standby.run_until(future.ended.is_set, 10.0, "the call ends")
            with pytest.raises(NotApplied, match="read-only standby"):
                future.outcome()
