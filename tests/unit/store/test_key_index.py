"""The key index gives the counts that reading the keys would give."""

import random
from unittest.mock import patch

import pytest

from kvstore.store import Machine, commands
from kvstore.store.etcd.ops import EtcdCountingTxn, EtcdLargeTxn
from kvstore.store.etcd.queries import EtcdPage
from kvstore.store.etcd.space import PREFIX
from kvstore.store.etcd.tree import Delete, Put, Range, Txn, packed
from kvstore.store.format import keys
from kvstore.store.key_index import tree
from kvstore.store.key_index.ops import IndexKeys
from kvstore.store.kv.ops import DeleteRange
from kvstore.store.kv.queries import CountKeys
from kvstore.store.queries import packed_answer
from kvstore.store.redis.queries import CountRedisKeys
from kvstore.store.redis.space import KEYS, prefix_of
from kvstore.store.results import OK, TOO_MUCH
from tests.support.key_index import index_problem, tiny_blocks
from tests.support.split_tablets import new_tablet, split


@pytest.fixture
def tiny():
    with tiny_blocks():
        yield


def name(rng):
    return b"%03d" % rng.randrange(400) + (b"long" * 40 if rng.random() < 0.02 else b"")


def random_ops(rng):
    if rng.random() < 0.06:
        return [DeleteRange(*sorted([name(rng), name(rng)]))]
    put_share = rng.choice([0.1, 0.6, 1])
    ops = [
        commands.put(name(rng), b"") if rng.random() < put_share else commands.delete(name(rng))
        for _ in range(rng.choice([1, 3, 60]))
    ]
    return [*ops, IndexKeys(20), commands.put(name(rng), b"")] if rng.random() < 0.2 else ops


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_the_index_follows_the_keys_however_entries_are_batched_and_sliced(tiny, seed):
    rng, tablet = random.Random(seed), new_tablet()
    machine, engine = tablet.machine, tablet.machine.engine
    for _ in range(200):
        tablet.run(*random_ops(rng))
        assert index_problem(engine) is None
        bounds = rng.choice([b"", name(rng)]), rng.choice([None, name(rng)])
        at = {"revision": max(machine.compacted, machine.revision - rng.choice([0, 1, 70]))}
        read, counted = (machine.query(CountKeys(*bounds, at | each)) for each in ({}, {"whole": True}))
        assert (counted.count, counted.has_more, counted.revision) == (
            read.count,
            read.has_more,
            read.revision,
        )
    assert machine.has_key_index
    assert Machine(engine).has_key_index
    other = new_tablet().machine
    while rest := tablet.log[other.applied :]:
        other.apply_slice(rest[: rng.randint(1, 30)], work=rng.choice([1, 50, 100_000]))
    assert other.state_hash == machine.state_hash
    left = [key[1:] for key, _ in engine.scan(b"h", b"i")]
    for key in rng.sample(left, len(left)):
        tablet.run(commands.delete(key))
    assert [key for key, _ in engine.scan(b"t", b"u")] == [b"t"]


@pytest.mark.slow
def test_an_overwrite_leaves_the_index_alone_and_a_count_reads_few_blocks():
    tablet = new_tablet()
    tablet.run(IndexKeys(1), *(commands.put(PREFIX + b"%05d" % number, b"") for number in range(20_000)))
    machine = tablet.machine
    machine.keeps_written = True
    tablet.put(PREFIX + b"00007", b"new")
    assert not any(key.startswith(b"t") for key in machine.written)
    tablet.run(commands.delete(PREFIX + b"10000"))
    for back in (0, 1):
        page = EtcdPage(packed(Range(b"00100", b"19000", limit=2)), machine.revision - back)
        with patch.object(tree, "_record_of", wraps=tree._record_of) as read:
            found = machine.query(page)
        assert (len(found.rows), found.count, found.rest) == (3, 18_899 + back, None)
        assert 0 < read.call_count <= 5


@pytest.mark.slow
@pytest.mark.parametrize("has_index", [False, True])
def test_a_counting_txn_answers_as_the_op_before_it(tiny, has_index):
    rng, old, new = random.Random(1), new_tablet(), new_tablet()
    if has_index:
        new.run(IndexKeys(1))
    for _ in range(200):
        options = {each: rng.randrange(3) for each in ("limit", "sort_order")}
        options |= {each: rng.random() < 0.3 for each in ("keys_only", "count_only")}
        read = Range(*sorted([name(rng), name(rng)]), sort_target=rng.choice([0, 0, 2, 4]), **options)
        requests = [read, Delete(name(rng)), *(Put(name(rng), name(rng)) for _ in range(2))]
        before, root = commands.put(PREFIX + name(rng), b""), Txn([], rng.sample(requests, 4), [])
        assert new.run(before, EtcdCountingTxn(root)) == old.run(before, EtcdLargeTxn(root))


def test_a_counting_txn_is_charged_only_for_the_values_that_it_keeps():
    tablet = new_tablet()
    tablet.run(*(commands.put(PREFIX + b"%d" % number, bytes(1 << 20)) for number in range(9)))
    for options, code in ({"limit": 1}, OK), ({"keys_only": True}, OK), ({}, TOO_MUCH):
        root = Txn([], [Put(b"seen"), Range(b"0", b"9", **options)], [])
        assert [each[0] for each in tablet.run(EtcdLargeTxn(root), EtcdCountingTxn(root))] == [TOO_MUCH, code]


def test_redis_keys_are_counted_without_the_overdue_ones(tiny):
    tablet = new_tablet()
    for base in (prefix_of(0) + KEYS, prefix_of(1) + KEYS):
        tablet.run(*(commands.put(base + b"%d" % ttl_ms, b"", ttl_ms=ttl_ms or None) for ttl_ms in range(9)))
    query = CountRedisKeys(prefix_of(0), b"", None, tablet.clock_ms + 3, None)
    read = tablet.machine.query(query)
    tablet.run(IndexKeys(100))
    with patch.object(CountRedisKeys, "_page", side_effect=AssertionError):
        assert tablet.machine.query(query) == read
    assert (read.count, read.expiring_count) == (6, 5)
    assert len(packed_answer(read)) == 4, "the previous release expects four fields"


def test_a_count_of_redis_keys_is_right_while_they_expire_and_skips_their_deleted_deadlines(tiny):
    tablet, base = new_tablet(), prefix_of(0) + KEYS
    machine, kept_ms = tablet.machine, tablet.clock_ms + 500
    tablet.run(IndexKeys(100), *(commands.put(base + b"%d" % ms, b"", ttl_ms=ms) for ms in (1, 2, 3, 500)))
    tablet.clock_ms += 10
    query = CountRedisKeys(prefix_of(0), b"", None, tablet.clock_ms, None)
    entry = tablet.entry([commands.encode(None, [commands.Expire(tablet.term, 10)])])
    while machine.applied < entry.index:
        page = machine.query(query)
        assert (page.count, page.expiring_count) == (1, 1)
        machine.apply_slice([entry], work=1)
    with patch.object(machine.engine, "scan", wraps=machine.engine.scan) as scan:
        page = machine.query(query)
        assert (page.count, page.expiring_count) == (1, 1)
    assert [call.args[0] for call in scan.call_args_list] == [keys.DEADLINE + keys.number(kept_ms)]


def test_the_children_of_a_split_build_their_own_index(tiny):
    tablet = new_tablet()
    tablet.run(IndexKeys(1), *(commands.put(b"%d" % number, b"") for number in range(50)))
    for child in split(tablet):
        assert not child.machine.has_key_index
        child.run(IndexKeys(100))
        assert child.machine.has_key_index
        assert index_problem(child.machine.engine) is None
