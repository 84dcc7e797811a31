"""With the index of holds, takes, peeks and counts go by the time at which holds really end."""

from random import Random

import pytest

from kvstore.store import outages
from kvstore.store.format import keys
from kvstore.store.outages import Outage
from kvstore.store.queues import ops
from kvstore.store.queues.layout import DUES, HOLDS, Layout, hold_in, id_in
from kvstore.store.queues.queries import CountEnded, FirstEnd, Peek
from kvstore.store.restore.ops import BeginRestore, EndRestore, HoldRow, RestoreHolds
from kvstore.store.results import OK
from kvstore.store.standby.ops import BeginStandby
from tests.support.split_tablets import new_tablet, split

NAME, SECRET = b"q", b"s" * ops.SECRET_BYTES


def ask(tablet, query):
    return tablet.machine.query(query)


def put(delay_ms=0):
    return ops.Append(NAME, b"v", delay_ms, 0, b"")


def take(*ttls_ms):
    return ops.TakeMany(NAME, SECRET, [*ttls_ms], 0, True)


def ends_ms(tablet):
    """When each hold ends, read without the index."""
    outages_ms = outages.total_ms(tablet.machine.engine)
    held = [key[1:] for key, _ in tablet.pairs() if key.startswith(keys.HEAD + HOLDS)]
    return {id_in(key): hold_in(key, tablet.value(key)).ends_ms(outages_ms) for key in held}


def record_count(tablet, prefix):
    return sum(key.startswith(prefix) for key, _ in tablet.pairs())


def random_op(rng, item_id):
    return rng.choice(
        [
            put(rng.choice((0, 0, 500, 9_000))),
            take(*rng.choices((1_000, 3_000, 9_000), k=3)),
            ops.Extend(NAME, item_id, SECRET),
            ops.Acknowledge(NAME, item_id, SECRET),
            ops.GiveBack(NAME, item_id, SECRET, rng.choice((0, 2_000)), False),
            ops.Cancel(NAME, item_id),
        ]
    )


@pytest.mark.parametrize("seed", range(2))
def test_an_index_that_is_built_under_writes_agrees_with_the_holds(tablet, seed):
    rng, checked_count = Random(seed), 0
    tablet.run(*[put()] * 50, take(*[3_000] * 40))
    for _ in range(80):
        tablet.run(*(random_op(rng, each) for each in rng.sample([*ends_ms(tablet)], 2)))
        tablet.clock_ms += (outage_ms := rng.choice((1, 1, 5_000))) + rng.randrange(100)
        tablet.run(Outage(outage_ms))
        if tablet.machine.needs_hold_index():
            assert ask(tablet, CountEnded(NAME, tablet.clock_ms, 100)) is None
            tablet.run(ops.IndexHolds(3))
            continue
        ends = ends_ms(tablet)
        ended = {each for each in ends if ends[each] <= tablet.clock_ms}
        assert ask(tablet, CountEnded(NAME, tablet.clock_ms, 100)) == len(ended)
        assert ask(tablet, FirstEnd(NAME)) == min(ends.values())
        assert record_count(tablet, keys.HOLD_INDEX) == record_count(tablet, keys.HEAD + DUES)
        shown = ask(tablet, Peek(NAME, tablet.clock_ms, 0, 0)).item_id
        [result] = tablet.run(take(2_000))
        assert shown == (ops.TakenRow(*result[2][0]).item_id if result[0] == OK else None)
        assert shown in ended if ended else shown not in ends
        checked_count += bool(ended)
    assert checked_count > 10
    tablet.run(ops.Purge(NAME))
    assert record_count(tablet, keys.HOLD_INDEX) == 0


def test_a_shard_needs_the_index_from_its_first_hold_on(tablet):
    tablet.run(put())
    assert not tablet.machine.needs_hold_index()
    tablet.run(take(1_000))
    assert tablet.machine.needs_hold_index()


def test_restored_holds_are_indexed_in_a_shard_that_once_had_its_own(tablet):
    tablet.run(ops.IndexHolds(1))
    assert not tablet.machine.needs_hold_index()
    row = HoldRow(Layout(NAME).hold(1), b'["AAAA",1,3000,2500,true]', 2_000)
    for op in BeginRestore(b"id", 3_000), RestoreHolds(b"id", [row]), EndRestore(b"id", True):
        tablet.run(op)
    assert tablet.machine.needs_hold_index()
    tablet.run(ops.IndexHolds(1))
    assert ask(tablet, FirstEnd(NAME)) == tablet.clock_ms + 3_000


def test_a_standby_does_not_go_by_an_earlier_index(tablet):
    tablet.run(ops.IndexHolds(1), BeginStandby(b"id", "paris"))
    assert CountEnded(NAME, tablet.clock_ms, 100).answer(tablet.machine.engine, None) is None


@pytest.mark.parametrize("indexed_count", [7, 20])
def test_the_index_follows_its_queues_through_a_split(indexed_count):
    parent, names = new_tablet(), [b"{%d}" % number for number in range(20)]
    parent.run(*(ops.Append(name, b"v", 1, 0, b"") for name in names), ops.IndexHolds(indexed_count))
    for child in split(parent):
        child.run(ops.IndexHolds(20))
        counts = [ask(child, CountEnded(name, parent.clock_ms + 1, 9)) for name in names]
        assert counts == [child.get(Layout(name).summary) is not None for name in names]
