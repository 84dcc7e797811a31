"""Turns, delays, dead letters, and the pins of transactions, in one tablet."""

from random import Random

import pytest

from kvstore.reserved import is_queue_key
from kvstore.store import commands
from kvstore.store.ops import INT64_MAX
from kvstore.store.queues import apply
from kvstore.store.queues.layout import Layout, Summary, decoded
from kvstore.store.queues.ops import (
    Acknowledge,
    Append,
    ClearDead,
    Complete,
    Extend,
    Fail,
    Purge,
    Take,
    TakeInTurn,
)
from kvstore.store.queues.queries import DeadLetters, Front
from kvstore.store.results import ITEM_LOST, LOCKED, OK, REFUSED, TXN_FAILED
from kvstore.store.txn.apply import NO, YES, decision_of
from kvstore.store.txn.ops import REVISION, Compare, Decide, Get, Prepare, Txn
from tests.support.packed_queries import ask_packed
from tests.support.tablets import Tablet, make_engines

NAME, SECRET, TTL_MS = b"a{b}%", bytes(12), 1_000
KEYS = Layout(NAME)


@pytest.fixture
def tablet(tmp_path):
    return Tablet(make_engines("memory"), str(tmp_path / "tablet"))


def put(value, delay_ms=0):
    return Append(NAME, value, delay_ms, 7_000, value)


def take(tablet, deliveries_max=0):
    """The id and the value."""
    [result] = tablet.run(TakeInTurn(NAME, SECRET, TTL_MS, deliveries_max))
    return (result[1], *result[4]) if result[0] == OK else (None, None)


def fail(item_id):
    return Fail(NAME, item_id, SECRET, 0, False, "it failed")


def dead(tablet):
    return [[row.deliveries, row.error, row.value] for row in tablet.machine.query(DeadLetters(NAME, 0)).rows]


def prepare(tablet, txid, *ops, compares=()):
    limit = tablet.clock_ms + 10_000
    return tablet.run(Prepare(txid, limit, [(0, limit)], list(compares), list(ops), [], None, False))[0][1:]


@pytest.mark.parametrize("kills_its_worker", [False, True])
def test_a_first_redelivery_goes_ahead_and_later_ones_take_turns(tablet, kills_its_worker):
    tablet.run(*(put(bytes([letter])) for letter in b"XYabc"))
    order = b""
    while b"c" not in order:
        item_id, value = take(tablet)
        order += value
        if value.islower():
            tablet.run(Acknowledge(NAME, item_id, SECRET))
        elif not kills_its_worker:
            tablet.run(fail(item_id))
        tablet.clock_ms += TTL_MS
        assert len(order) < 20, "fresh items starve"
    assert order == b"XXXYXYaXbYc"


def test_a_delayed_item_waits_and_holds_up_no_other(tablet):
    tablet.run(put(b"late", 500), put(b"now"))
    tablet.clock_ms += 499
    assert [take(tablet)[1], take(tablet)[1]] == [b"now", None]
    tablet.clock_ms += 1
    assert take(tablet)[1] == b"late"


def test_items_die_of_their_last_failure_or_silence_and_can_be_put_back(tablet):
    tablet.run(put(b"fails"), put(b"kills"), put(b"good"))
    for _ in range(2):
        first, _ = take(tablet, 2)
        tablet.run(fail(first))
    for _ in range(2):
        assert take(tablet, 2)[1] == b"kills"
        tablet.clock_ms += TTL_MS
    assert take(tablet)[1] == b"good"
    assert dead(tablet) == [[2, "it failed", b"fails"], [2, apply.HOLD_RAN_OUT, b"kills"]]
    assert tablet.run(ClearDead(NAME, first, first, True)) == [[OK, 1, False, first]]
    assert tablet.run(TakeInTurn(NAME, SECRET, TTL_MS, 2)) == [[OK, first, SECRET, 1, [b"fails"]]]
    assert (tablet.run(Purge(NAME)), tablet.machine.key_count) == ([[OK, 3, False]], 0)


@pytest.mark.parametrize("commits", [True, False])
def test_a_prepared_acknowledgement_pins_its_item_and_no_other(tablet, commits):
    tablet.run(put(b"pinned"), put(b"other"))
    (pinned, _), (other, _) = take(tablet), take(tablet)
    assert prepare(tablet, b"t", Complete(NAME, pinned, SECRET))[0] == YES
    assert prepare(tablet, b"u", Complete(NAME, pinned, SECRET)) == [NO]
    assert tablet.run(Extend(NAME, pinned, SECRET)) == [[OK, TTL_MS]]
    tablet.clock_ms += TTL_MS
    tablet.reopen()
    assert [take(tablet)[0], take(tablet)[0]] == [other, None], "a pinned item is delivered"
    assert tablet.run(Take(NAME, SECRET, TTL_MS)) == [[REFUSED]]
    for op in (Purge(NAME), fail(pinned), Acknowledge(NAME, pinned, SECRET)):
        assert tablet.run(op) == [[LOCKED]]
    assert tablet.run(Txn([], [Complete(NAME, other, SECRET)], []))[0][0] == OK
    tablet.run(Decide(b"t", commits, True))
    assert take(tablet)[0] == (None if commits else pinned)


@pytest.mark.parametrize("revision", [0, 1], ids=["compares hold", "compares fail"])
def test_a_lost_hold_aborts_the_whole_transaction(tablet, revision):
    ops, compares = (
        [commands.put(b"k", b"v"), Complete(NAME, 1, SECRET)],
        [Compare(b"k", REVISION, 0, revision)],
    )
    assert tablet.run(Txn(compares, ops, [])) == [[TXN_FAILED, 1, [ITEM_LOST], True]]
    assert not decision_of([prepare(tablet, b"t", *ops, compares=compares)[1]]).commits
    assert tablet.machine.key_count == 0


@pytest.mark.parametrize("order", [1, -1])
def test_transactions_that_read_and_that_change_a_queue_exclude_each_other(tablet, order):
    first, second = (Get(KEYS.summary), put(b"x"))[::order]
    assert prepare(tablet, b"t", first)[0] == YES
    assert prepare(tablet, b"u", second) == [NO]
    assert tablet.run(Txn([], [second], [])) == [[LOCKED]]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_ops_lose_no_item_repeat_no_id_and_keep_the_summary_true(tablet, seed, monkeypatch):
    monkeypatch.setattr(apply, "PURGED_MAX", 2)
    rng, used, living, taken = Random(seed), set(), set(), [0]

    def ids_of(kind):
        prefix = KEYS.items.replace(b"/i/", b"/%b/" % kind)
        return {int(row[0][-16:], 16) for row in tablet.scan(prefix, prefix + b"\xff")[0]}

    for _ in range(500):
        tablet.clock_ms += rng.choice((0, 20, 400))
        draw, held, before = rng.random(), rng.choice(taken[-2:]), tablet.machine.revision
        if draw < 0.2:
            puts = [put(b"%d" % each, rng.choice((0, 0, 300))) for each in range(rng.choice((1, 1, 4)))]
            [[_, _, results, _]] = tablet.run(Txn([], puts, []))
            ids = {item_id for _, item_id in results}
            assert len(ids - used) == len(puts)
            used, living = used | ids, living | ids
            changed = [row[2] for row in ask_packed(tablet.machine, ["changes", before + 1, {}])[0]]
            assert len(changed) == len({*changed})
        elif draw < 0.6:
            front = tablet.machine.query(Front(NAME, tablet.clock_ms, True))
            assert take(tablet, 3) == (front.item_id, front.value)
            taken.append(front.item_id or 0)
        elif draw < 0.72:
            living -= {held} if tablet.run(Txn([], [Complete(NAME, held, SECRET)], []))[0][0] == OK else set()
        elif draw < 0.9:
            tablet.run(fail(held))
        elif draw < 0.95:
            puts_back = rng.random() < 0.5
            living -= set() if puts_back else {*sorted(ids_of(b"x"))[:2]}
            tablet.run(ClearDead(NAME, 0, INT64_MAX, puts_back))
        else:
            while tablet.run(Purge(NAME))[0][2]:
                pass
            living = set()
        summary = decoded(tablet.value(KEYS.summary), Summary) or Summary(0, 0)
        holds, deaths = ids_of(b"h"), ids_of(b"x")
        assert (ids_of(b"i"), ids_of(b"d")) == (living, holds)
        assert sorted([*range(summary.first_id, summary.next_id), *holds, *deaths]) == sorted(living)
        assert (summary.hold_count, summary.dead_count) == (len(holds), len(deaths))
    assert all(is_queue_key(row[0]) for row in tablet.scan()[0])
