"""A cached range gives the results of one that is read, and spares the reading."""

from random import Random
from unittest.mock import patch

import pytest

from kvstore.errors import DiskFull
from kvstore.store import commands
from kvstore.store.commands import RequestIdentity
from kvstore.store.etcd import evaluation, range_cache, selection, tree
from kvstore.store.etcd.ops import EtcdCountingTxn, EtcdOpen, EtcdRevoke
from kvstore.store.etcd.queries import EtcdRead
from kvstore.store.etcd.range_cache import CachedRange
from kvstore.store.etcd.space import PREFIX, lease_id
from kvstore.store.etcd.tree import ASCENDING, BY_CREATE, DESCENDING, Delete, Put, Range, Txn
from kvstore.store.format import keys, records
from kvstore.store.kv.ops import SeparateValues
from kvstore.store.leases.ops import Grant
from kvstore.store.results import OK, TOO_MUCH

OPEN = EtcdOpen(1_000_000, 3_600_000)
OWNER = Range(b"m/", b"m0", limit=1, sort_order=ASCENDING, sort_target=BY_CREATE)


@pytest.fixture(autouse=True)
def every_miss_fills(monkeypatch):
    monkeypatch.setattr(range_cache, "MISSES_PER_FILL", 1)


def all_of(*requests):
    return EtcdCountingTxn(Txn([], list(requests), []))


def read(tablet, request):
    return tablet.machine.query(EtcdRead(tree.packed(request)))


def names(tablet, request=OWNER):
    return [row[0] for row in selection.finish(request, read(tablet, request)[3][0][1])[0]]


def without_cache(tablet):
    tablet.machine.range_cache.find = lambda request: None
    return tablet


def crowded(tablet, count):
    """The oldest key is m/999, and the next m/998."""
    tablet.run(OPEN, *(all_of(Put(b"m/%d" % (999 - number))) for number in range(count)))
    return tablet


def random_range(rng, revision):
    filters = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
    return Range(
        *rng.choice([(b"a", b"b"), (b"a", b"\0"), (b"a3", b"b5"), (b"b", b"a")]),
        limit=rng.choice([1, 1, 2, 100]),
        sort_order=rng.randrange(3),
        sort_target=rng.randrange(1, 5),
        keys_only=rng.random() < 0.3,
        **{name: rng.randint(1, revision) for name in filters if rng.random() < 0.15},
    )


def random_op(rng, revision):
    def write():
        key = b"%c%d" % (rng.choice(b"ab"), rng.randrange(8))
        if rng.random() < 0.25:
            return Delete(key, b"b0" if rng.random() < 0.1 else b"")
        size = rng.choices([0, 1, 300, 70_000], [20, 20, 10, 1])[0]
        return Put(key, rng.randbytes(1) * size, lease=rng.randrange(3))

    if rng.random() < 0.1:
        lease = rng.randint(1, 2)
        return rng.choice([EtcdRevoke(lease), *[Grant(lease_id(lease), 9_000)] * 3, SeparateValues()])
    requests = [write() for _ in range(rng.randrange(3))]
    requests.insert(rng.choice([0, 2, 2, 2]), random_range(rng, revision))
    return all_of(*requests)


@pytest.mark.parametrize("seed", range(6))
def test_no_result_and_no_record_depends_on_the_cache(make_tablet, monkeypatch, seed):
    """Odd seeds have limits so low that requests are refused, and ranges outgrow the cache."""
    if seed % 2:
        monkeypatch.setattr(range_cache, "ROWS_MAX", 9)
        monkeypatch.setattr(range_cache, "BYTES_MAX", 900)
        monkeypatch.setattr(range_cache, "RANGES_MAX", 2)
        monkeypatch.setattr(evaluation, "READ_BYTES_MAX", 1900)
        monkeypatch.setattr(evaluation, "READ_KEYS_MAX", evaluation.SCAN_COST + 20)
    cached, plain, rng = make_tablet(), without_cache(make_tablet()), Random(seed)
    assert cached.run(OPEN) == plain.run(OPEN)
    with patch.object(CachedRange, "response", autospec=True, side_effect=CachedRange.response) as answered:
        for number in range(100):
            revision, entries = cached.machine.revision, []
            for ordinal in range(rng.randint(1, 4)):
                identity = RequestIdentity(b"session-", 4 * number + ordinal + 1, 0, 0)
                entries.append(cached.entry([commands.encode(identity, [random_op(rng, revision)])]))
            results = []
            while len(results) < len(entries):
                request = random_range(rng, revision)
                assert read(cached, request) == read(plain, request)
                done = cached.machine.apply_slice(entries[len(results) :], work=rng.choice([4, 1000]))
                assert plain.machine.apply(entries[len(results) :][: len(done)]) == done
                results += done
    assert cached.pairs() == plain.pairs()
    assert answered.call_count > 50


def test_a_turn_at_a_mutex_reads_no_other_waiter(tablet):
    engine = crowded(tablet, 200).machine.engine
    assert names(tablet) == [b"m/999"]
    with patch.object(engine, "scan", wraps=engine.scan) as scan:
        [[_, _, _, [[_, [_, [_, rows, count, _]]]]]] = tablet.run(all_of(Put(b"m/new"), OWNER))
        tablet.run(all_of(Delete(b"m/999")))
        last = Range(b"m/", b"m0", 1, 0, DESCENDING, BY_CREATE, max_create_revision=3)
        assert (rows[0][0], count, names(tablet, last)) == (b"m/999", 201, [b"m/998"])
    assert not [each for each in scan.call_args_list if each.args[0].startswith(keys.HEAD + PREFIX)]


@pytest.mark.parametrize(
    "requests", [(OWNER, OWNER, OWNER), (Delete(b"m/", b"m0"), OWNER, Range(b"m/", b"m0", limit=1))]
)
def test_the_limit_of_a_txn_counts_the_keys_of_a_cached_range(tablet, monkeypatch, requests):
    monkeypatch.setattr(range_cache, "ROWS_MAX", 100)
    monkeypatch.setattr(evaluation, "READ_KEYS_MAX", 260)
    assert crowded(tablet, 100).run(all_of(OWNER))[0][0] == OK
    assert tablet.machine.range_cache.ranges
    assert tablet.run(all_of(*requests))[0][0] == TOO_MUCH


def test_the_limit_of_a_txn_counts_the_bytes_of_a_cached_range(tablet):
    tablet.run(OPEN, *(all_of(Put(b"m/%d" % number, bytes(1000))) for number in range(900)))
    tablet.run(all_of(Put(b"large", bytes(1_000_000))))
    assert names(tablet) == [b"m/0"]
    assert tablet.machine.range_cache.ranges
    assert [tablet.run(all_of(*[Range(b"large")] * count, OWNER))[0][0] for count in (7, 8)] == [OK, TOO_MUCH]


def test_a_value_that_is_stored_apart_is_returned_whole(tablet):
    value = bytes(2 * records.HEAD_VALUE_BYTES_MAX)
    assert names(crowded(tablet, 1)) == [b"m/999"]
    tablet.run(SeparateValues(), all_of(Put(b"m/999", value)))
    assert tablet.machine.head(keys.HEAD + PREFIX + b"m/999")[0] & records.HAS_REFERENCE
    assert read(tablet, OWNER)[3][0][1][0][1] == value


def test_a_batch_that_the_disk_refuses_leaves_no_trace(tablet):
    entries = [crowded(tablet, 2).entry([commands.encode(None, [all_of(Delete(b"m/999"), OWNER)])])]
    with patch.object(tablet.machine.engine, "write", side_effect=DiskFull("full")), pytest.raises(DiskFull):
        tablet.machine.apply(entries)
    assert names(tablet) == [b"m/999"]
    tablet.machine.apply(entries)
    assert names(tablet) == [b"m/998"]


def test_small_ranges_do_not_displace_a_crowd(tablet):
    cache = crowded(tablet, 20).machine.range_cache
    names(tablet)
    for number in range(2 * range_cache.RANGES_MAX):
        read(tablet, Range(b"n", b"n%d" % number, 1, 0, ASCENDING, BY_CREATE))
    sizes = sorted(len(each.rows) for each in cache.ranges.values())
    assert (len(sizes), sizes[-1]) == (range_cache.RANGES_MAX, 20)


@pytest.mark.parametrize(("key", "kept_count", "dropped_count"), [(b"m/999", 10, 30), (b"other", 30, 1000)])
def test_an_unused_range_goes_sooner_if_the_writes_are_its_own(tablet, key, kept_count, dropped_count):
    cache = crowded(tablet, 20).machine.range_cache
    for count in (kept_count, dropped_count):
        names(tablet)
        for _ in range(count):
            tablet.run(all_of(Put(key)))
        assert len(cache.ranges) == (count == kept_count)


def test_a_range_that_does_not_fit_is_seldom_read_in_vain(tablet, monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(range_cache, "BYTES_MAX", 100)
    with patch.object(crowded(tablet, 20).machine.engine, "scan", wraps=tablet.machine.engine.scan) as scan:
        for _ in range(2 * range_cache.MISSES_PER_FILL):
            assert names(tablet) == [b"m/999"]
    assert scan.call_count == 2 * range_cache.MISSES_PER_FILL + 2
