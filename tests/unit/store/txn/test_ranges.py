"""Counts of ranges and their locks, as a tablet sees them."""

import pytest

from kvstore.store import commands
from kvstore.store.key_index.ops import IndexKeys
from kvstore.store.restore.ops import BeginRestore, Restore
from kvstore.store.results import LOCKED, OK
from kvstore.store.txn import ranges
from kvstore.store.txn.apply import NO, YES, decision_of
from kvstore.store.txn.ops import Txn
from kvstore.store.txn.queries import ReadKeys
from tests.support.transactions import compare, decide, prepare, txn

SPANS = [[b"r/", b"r0"]]


def count(operator, wanted):
    return compare(b"r/", "count", operator, [0, SPANS, wanted])


@pytest.mark.parametrize("is_indexed", [False, True])
def test_a_count_sees_the_earlier_ops_of_its_entry(tablet, is_indexed):
    tablet.run(*(commands.put(b"r/%d" % each, b"") for each in range(300)), commands.put(b"s", b""))
    if is_indexed:
        tablet.run(IndexKeys(10_000))
    changes = commands.put(b"r/new", b""), commands.delete(b"r/1"), commands.delete(b"r/2")
    asked = [("eq", 299), ("gt", 5), ("lt", 300), ("eq", 300), ("le", 5), ("ne", 299)]
    results = tablet.run(*changes, *(Txn([count(*each)], [], []) for each in asked))
    assert [result[3] for result in results[3:]] == [True, True, True, False, False, False]
    assert tablet.machine.query(ReadKeys([], [], None, [(SPANS, 1000), (SPANS, 7)])).counts == [299, 7]


def test_a_query_leaves_a_long_count_to_the_log(tablet, monkeypatch):
    monkeypatch.setattr(ranges, "QUERY_WORK_MAX", 100)
    tablet.run(*(commands.put(b"r/%d" % each, b"") for each in range(200)))
    assert tablet.machine.query(ReadKeys([], [], None, [(SPANS, 201)])) is None
    assert txn(tablet, [count("eq", 200)], [])[3]


def test_a_range_has_changed_only_if_a_key_has_come_or_gone(tablet):
    def is_unchanged(*ops):
        since = tablet.machine.revision
        for op in ops:
            tablet.run(op)
        return tablet.machine.query(ReadKeys([], [], since, [(SPANS, 9)])).is_unchanged

    assert not is_unchanged(commands.put(b"r/a", b""))
    assert is_unchanged(commands.put(b"r/a", b"x" * 5000), commands.put(b"r/a", b""), commands.put(b"s", b""))
    assert not is_unchanged(commands.put(b"r/b", b""), commands.delete(b"r/b"))
    assert not is_unchanged(commands.delete(b"r/a"))


def test_an_empty_range_stays_locked_until_the_decision(tablet):
    status = prepare(tablet, b"t1", ([count("eq", 0)], [], []))
    assert (status[1], decision_of([status[2]]).branch) == (YES, True)
    tablet.machine.intents.reset()
    blocked = commands.put(b"r/a", b""), commands.incr(b"r/n"), commands.delete_range(b"a", b"r/\0")
    assert [tablet.run(op)[0] for op in blocked] == [[LOCKED]] * 3
    assert prepare(tablet, b"t2", ([], [commands.put(b"r/a", b"")], [])) == [OK, NO]
    assert prepare(tablet, b"t3", ([count("lt", 4)], [commands.put(b"r0", b"")], []))[1] == YES
    decide(tablet, b"t1")
    assert tablet.run(blocked[0]) == [[LOCKED]]
    decide(tablet, b"t3", commit=False)
    assert [tablet.run(op)[0][0] for op in blocked] == [OK] * 3


def test_a_count_does_not_pass_a_prepared_insert(tablet):
    prepare(tablet, b"t1", ([], [commands.put(b"r/a", b"")], []))
    assert txn(tablet, [count("eq", 0)], []) == [LOCKED]
    assert prepare(tablet, b"t2", ([count("eq", 0)], [], [])) == [OK, NO]


def test_counts_and_numbers_are_barred_below_their_level():
    op = Txn([count("eq", 0), compare(b"n", "number", "eq", -1)], [], [])
    assert {"count", "number"} <= {*commands.parts_used(commands.encode(None, [op]))}
    assert {"count", "number"} <= {*commands.parts_of_level(10)}


@pytest.mark.parametrize("parts", [([count("eq", 0)], [], []), ([], [commands.put(b"r/a", b"")], [])])
def test_a_restore_waits_for_a_transaction_of_the_empty_shard(tablet, parts):
    prepare(tablet, b"t1", parts)
    tablet.run(BeginRestore(b"id", 100))
    fill = Restore(b"id", [commands.put(b"r/a", b"restored")])
    assert tablet.run(fill) == [[LOCKED]]
    decide(tablet, b"t1", commit=False)
    assert (tablet.run(fill)[0][0], tablet.machine.key_count) == (OK, 1)
