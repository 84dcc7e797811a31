"""Values in records of their own, and the bound of the history in bytes."""

from random import Random
from unittest.mock import patch

import pytest

from kvstore.errors import Corrupt, TooLarge
from kvstore.store import StoreLimits, commands
from kvstore.store.etcd import tree
from kvstore.store.etcd.space import PREFIX
from kvstore.store.format import keys, records
from kvstore.store.format.records import SPARED_HISTORY_MS
from kvstore.store.kv.ops import BoundHistory, CompactHistory, LowerHistoryBound, SeparateValues, Touch
from kvstore.store.quotas.use import page_of
from kvstore.store.stream.ops import PinChanges
from tests.sim.world.large_values import large_above
from tests.support.packed_queries import ask_packed
from tests.support.split_tablets import split
from tests.support.tablets import Tablet, make_engines, packed

LARGE = Random(0).randbytes(200_000)


def stored_values(tablet):
    return {key for key, _ in tablet.pairs() if key.startswith(keys.VALUE)}


def stored_bytes(tablet):
    return sum(len(key) + len(record) for key, record in tablet.pairs())


def compact(tablet):
    while CompactHistory.result_of(tablet.run(CompactHistory(tablet.machine.revision))[0]).has_more:
        pass


def random_op(rng):
    key, value = b"k%d" % rng.randrange(12), b"%d" % rng.randrange(10 ** rng.randrange(1, 12))
    return rng.choice(
        (
            commands.put(key, value),
            commands.put(key, value, prev=True, content_type="a/b", ttl_ms=rng.choice((None, 30))),
            commands.incr(key),
            Touch(key, rng.choice((None, 50))),
            Touch(key, 500),
            commands.delete(key, prev=True),
            commands.delete_range(key, key + b"9"),
            commands.Expire(1, 5),
        )
    )


def all_reads(tablet):
    machine = tablet.machine
    first = max(1, machine.compacted)
    return (
        [tablet.scan(revision=revision) for revision in range(first, machine.revision + 1)],
        ask_packed(machine, ["changes", first, {"prev": True}]),
        ask_packed(machine, ["changed_rows", first, 0, machine.revision, [], []]),
        page_of(machine.engine, [b"k"], b""),
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_no_answer_shows_the_layout_and_no_value_is_left_behind(tmp_path, seed):
    rng, limits = Random(seed), StoreLimits(history_revisions=10)
    plain, apart = (Tablet(make_engines("memory"), str(tmp_path / name), limits) for name in "ab")
    with large_above(3):
        for step in range(150):
            plain.clock_ms = apart.clock_ms = plain.clock_ms + 5
            ops = [random_op(rng) for _ in range(rng.randint(1, 4))]
            assert apart.run(*ops) == plain.run(*ops)
            if step > 20 and apart.machine.needs_separation():
                apart.run(SeparateValues())
                apart.reopen()
            assert all_reads(apart) == all_reads(plain)
    compact(apart)
    heads = [head for key, head in apart.pairs() if key[:1] == keys.HEAD and records.value_bytes(head) > 3]
    assert stored_values(apart) == {records.reference_of(head).place for head in heads} != set()
    assert not stored_values(plain)


def test_a_touch_writes_little_and_is_a_put_of_the_value_after_the_first_write_is_compacted(tablet):
    tablet.put(b"k", LARGE)
    tablet.run(SeparateValues())
    written = []
    tablet.machine.on_write = lambda writes: written.extend(filter(None, writes.values()))
    tablet.run(Touch(b"k", 1000))
    assert sum(map(len, written)) < 500
    tablet.run(Touch(b"k", 2000))
    tablet.put(b"k", b"new")
    tablet.run(CompactHistory(2))
    assert tablet.machine.compacted == 3
    touch, put = ask_packed(tablet.machine, ["changes", 3, {"prev": True}])[0]
    assert touch[3][0] == touch[4][0] == put[4][0] == tablet.value(b"k", 3) == LARGE


def test_only_a_tablet_with_large_values_asks_to_separate_them(tablet):
    tablet.put(b"small", bytes(records.HEAD_VALUE_BYTES_MAX), ttl_ms=5)
    assert not tablet.machine.needs_separation()
    tablet.run(*(commands.put(b"%d" % number, LARGE) for number in range(8)))
    counts = []
    while tablet.machine.needs_separation():
        tablet.run(SeparateValues())
        counts.append(len(stored_values(tablet)))
    assert counts == [6, 8]
    assert tablet.machine.outdated_bytes == 8 * len(LARGE)


def test_lists_of_keys_need_no_value_and_a_lost_one_is_an_error(tablet):
    tablet.run(SeparateValues(), commands.put(PREFIX + b"k", LARGE))
    tablet.machine.engine.write(dict.fromkeys(stored_values(tablet)))
    assert len(tablet.scan(keys_only=True)[0]) == 1
    [request] = packed(tree.Range(b"a", b"z", keys_only=True))
    assert ask_packed(tablet.machine, ["etcd_page", request, 1])[1][0][:2] == [b"k", b""]
    with pytest.raises(Corrupt, match="large value is missing"):
        tablet.get(PREFIX + b"k")


def test_the_bounds_of_answers_count_whole_values(tablet):
    tablet.run(SeparateValues(), *(commands.put(b"%d" % number, LARGE) for number in range(3)))
    assert len(tablet.scan(bytes=len(LARGE))[0]) == 1
    assert len(ask_packed(tablet.machine, ["changes", 1, {"bytes": len(LARGE)}])[0]) == 1
    with pytest.raises(TooLarge):
        ask_packed(tablet.machine, ["gets", [b"0"] * 50])


def test_a_value_is_never_stored_over_one_that_the_history_will_delete(tablet):
    with patch.object(keys, "value", lambda _, key: keys.VALUE + key):
        tablet.run(SeparateValues(), commands.put(b"k", LARGE), commands.put(b"k", LARGE[1:]))
    assert tablet.value(b"k", 1) == LARGE
    compact(tablet)
    assert tablet.value(b"k") == LARGE[1:]


@pytest.mark.parametrize("size", [900, 3000, 20_000])
def test_the_history_stays_near_its_bound_unless_it_is_pinned(tablet, size):
    def versions_after_puts():
        for _ in range(40):
            tablet.put(b"k", LARGE[:size])
        return stored_bytes(tablet) / size

    tablet.run(SeparateValues(), BoundHistory(10 * size))
    tablet.reopen()
    assert 9 < versions_after_puts() < 12
    tablet.run(PinChanges(b"mirror", tablet.machine.revision, 1000))
    assert versions_after_puts() > 40
    assert not tablet.machine.has_overdue(tablet.clock_ms)
    tablet.clock_ms += 1000
    assert tablet.machine.has_overdue(tablet.clock_ms)
    assert versions_after_puts() < 12
    tablet.run(BoundHistory(0))
    assert versions_after_puts() > 40


def test_a_lowered_bound_spares_the_last_seconds_and_leaves_the_other_bound(tablet):
    tablet.run(SeparateValues(), BoundHistory(30 * len(LARGE)), LowerHistoryBound(5 * len(LARGE)))
    for _ in range(40):
        tablet.put(b"k", LARGE)
    tablet.reopen()
    assert 28 < tablet.machine.history_bytes() / len(LARGE) <= 30
    assert not tablet.machine.has_overdue(tablet.clock_ms + SPARED_HISTORY_MS // 2)
    tablet.clock_ms += SPARED_HISTORY_MS + 1
    tablet.run(CompactHistory(0))
    assert 3 < tablet.machine.history_bytes() / len(LARGE) <= 5
    assert stored_bytes(tablet) / len(LARGE) < 7


def test_a_split_gives_each_child_its_own_values_and_the_bound_of_the_history(tablet):
    names = [b"%d" % number for number in range(12)]
    tablet.run(SeparateValues(), BoundHistory(1 << 30))
    for mark in (b"old", b"new"):
        tablet.run(*(commands.put(name, mark + name + LARGE) for name in names))
    children = split(tablet)
    assert sorted(place for child in children for place in stored_values(child)) == sorted(
        stored_values(tablet)
    )
    for child in children:
        own = [row[0] for row in child.scan()[0]]
        assert [child.value(name, len(names)) for name in own] == [b"old" + name + LARGE for name in own]
        compact(child)
        assert [child.value(name) for name in own] == [b"new" + name + LARGE for name in own]
        assert len(stored_values(child)) == len(own) > 0
        assert (child.machine.history_bytes_max, child.machine.needs_separation()) == (1 << 30, False)
