"""A copy made while the parent is written equals the one made from the sealed tablet."""

import random
from collections import Counter
from unittest.mock import patch

import google_crc32c
import pytest

from kvstore.errors import DiskFailed, DiskFull
from kvstore.raft.messages import SnapshotMeta
from kvstore.rules.limits.counters import reserved_bytes
from kvstore.store import MemoryEngines, commands, deadlines
from kvstore.store.format import keys
from kvstore.store.format.records import Meta
from kvstore.store.leases.ops import Attach, Grant, Revoke, ShardDone
from kvstore.store.splits import copier as copying
from kvstore.store.splits.halves import DEADLINE_RULES, RULES
from tests.support.sim_files import SimFiles
from tests.support.split_tablets import (
    LIMITS,
    ROOT,
    SHARDS,
    Load,
    finish_copy,
    new_tablet,
    seal,
    split,
    start_copy,
)
from tests.support.tablets import VOTERS, Tablet


def copied_afterwards(parent, shard=ROOT):
    """The records of the children, made in one pass from a checkpoint of the sealed parent."""
    parent.machine.checkpoint(directory := f"{parent.directory}-later")
    later = Tablet(parent.engines, directory)
    children = finish_copy(later, *start_copy(later, shard))
    pairs = [child.pairs() for child in children]
    for tablet in (later, *children):
        tablet.machine.close()
    return pairs


def assert_totals_are_right(child):
    records = dict(child.pairs())
    meta = Meta.unpack(records.pop(keys.META))
    del records[keys.CONFIGURATION]
    assert meta.key_count == sum(key[:1] == b"h" for key in records)
    assert meta.state_hash == sum(google_crc32c.value(key + value) for key, value in records.items()) % 2**32
    taken = Counter()
    for key, value in records.items():
        if key[:1] == b"a":
            taken[b"b" + key[2 : 2 + key[1]]] += reserved_bytes(len(key) - 2 - key[1], value[8:])
    assert {key: int.from_bytes(value) for key, value in records.items() if key[:1] == b"b"} == taken


def split_under_load(seed, parent, shard=ROOT):
    rng, load = random.Random(seed), Load(seed, parent, shard)
    load.run(rng.choice([0, 100, 100]))
    copier, engines = start_copy(parent, shard)
    for _ in range(rng.choice([20, 150, 150])):
        copier.step(rng.choice([1, 2, 7]))
        load.run(1)
    load.settle()
    seal(parent)
    children = finish_copy(parent, copier, engines)
    assert [child.pairs() for child in children] == copied_afterwards(parent, shard)
    for child in children:
        assert_totals_are_right(child)
    return children


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(3, 50))]
)
def test_a_copy_under_load_equals_the_copy_of_the_sealed_tablet_also_for_grandchildren(seed):
    children = split_under_load(seed, new_tablet())
    split_under_load(seed, children[seed % 2], SHARDS.children_of(ROOT)[seed % 2])


@pytest.mark.parametrize("is_overwrite", [False, True])
def test_a_copy_ends_although_more_than_a_slice_is_appended_between_two_steps(is_overwrite):
    """Ascending keys extend the heads ahead of the cursor, and overwrites extend the change records."""
    parent, value = Tablet(MemoryEngines(SimFiles()), "tablet"), bytes(copying.SLICE_BYTES_MAX // 2)
    copier, engines = start_copy(parent)
    for turn in range(100):
        for number in range(4 * turn, 4 * turn + 4):
            parent.run(commands.put(b"k" if is_overwrite else b"k%05d" % number, value))
        copier.step()
        if copier.is_whole:
            break
    assert copier.is_whole
    seal(parent)
    assert [child.pairs() for child in finish_copy(parent, copier, engines)] == copied_afterwards(parent)


@pytest.mark.parametrize("is_overwrite", [False, True])
def test_large_writes_neither_outrun_the_cursor_nor_leave_more_than_one_for_the_seal(is_overwrite):
    parent, count = Tablet(MemoryEngines(SimFiles()), "tablet"), 200
    copier, engines = start_copy(parent)
    with patch.object(copying, "FOLLOWED_RECORDS_MAX", count - 1):
        for turn in range(15):
            first = 0 if is_overwrite else turn * count
            parent.run(*(commands.put(b"k%05d" % (first + each), b"%d" % turn) for each in range(count)))
            copier.step()
    assert copier.has_passed_all
    assert not copier.is_whole
    seal(parent)
    copier.step(2 * count)
    assert copier.is_whole
    assert [child.pairs() for child in finish_copy(parent, copier, engines)] == copied_afterwards(parent)


def test_only_a_second_large_write_delays_the_parent_and_a_failed_copy_frees_it():
    parent = new_tablet()
    copier, engines = start_copy(parent)
    copier.step()
    with patch.object(copying, "FOLLOWED_RECORDS_MAX", 0):
        with patch.object(engines[0], "write", side_effect=DiskFull("no room")):
            for has_failed in (False, False, True):
                parent.run(commands.put(b"k", b"v"))
                assert (copier.failure is not None) == has_failed
        assert parent.machine.revision == 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_deferred_writes_of_every_kind_give_the_same_children(seed):
    with patch.object(copying, "FOLLOWED_RECORDS_MAX", 2 + seed % 6):
        split_under_load(seed, new_tablet())


@pytest.mark.slow
def test_both_engines_make_the_same_children(make_tablet):
    on_rocks = split_under_load(5, make_tablet("rocks", LIMITS))
    assert [child.pairs() for child in on_rocks] == [
        child.pairs() for child in split_under_load(5, new_tablet())
    ]
    for child in on_rocks:
        child.machine.close()


@pytest.mark.slow
def test_the_random_load_writes_every_kind_of_record_that_an_open_shard_writes():
    written, load = set(), Load(0, new_tablet())
    load.tablet.machine.on_write = written.update
    load.run(300)
    rare = {keys.CONFIGURATION, keys.ETCD, keys.LIMITS, keys.RESTORE, keys.SEAL}
    # tests/sim/stories/backup/test_change_stream.py and test_standby.py split shards that have these.
    rare |= {keys.CHANGE_READER_PINS, keys.TIMELINES, keys.LEDGER, keys.STAGED, keys.STANDBY}
    rare |= {keys.BARRIER, keys.SWITCHOVER, keys.CLOSED_UNTIL, keys.OUTAGES, keys.LONG_OUTAGES}
    rare |= {keys.STAGING, keys.STAGED_WRITES, keys.PIECE_LISTS, keys.ANSWER_PIECE}  # Large Redis commands.
    rare |= {keys.HOLD_INDEX, keys.HOLD_INDEX_CURSOR}  # See tests/unit/store/queues/test_hold_index.py.
    rare |= {keys.KEY_INDEX}  # See tests/unit/store/test_key_index.py.
    rare |= {keys.VALUE, keys.SEPARATION, keys.HISTORY_SIZE}  # See tests/unit/store/kv/test_large_values.py.
    assert set(map(keys.kind_of, written)) == {*RULES, keys.DEADLINE} - rare
    assert {deadlines.parts(key)[1] for key in written if key[:1] == keys.DEADLINE} == DEADLINE_RULES.keys()


@pytest.mark.slow
@pytest.mark.parametrize("done", [[77], [ROOT], [keys.HOME_SHARD], [77, ROOT, keys.HOME_SHARD]])
def test_a_lease_that_ends_during_the_copy_has_the_right_registrations_wherever_the_cursor_is(done):
    for position in range(12):
        parent = new_tablet()
        parent.run(
            Grant(b"l", 900), commands.put(b"a", b"", lease=b"l"), Attach(b"l", 1, 77), Attach(b"l", 1, ROOT)
        )
        copier, engines = start_copy(parent)
        for _ in range(position):
            copier.step(1)
        parent.run(Revoke(b"l", 1))
        parent.run(ShardDone([(1, shard) for shard in done]))
        seal(parent)
        assert [child.pairs() for child in finish_copy(parent, copier, engines)] == copied_afterwards(parent)


def test_a_child_starts_at_index_one_with_the_seal_and_the_revisions_of_its_parent():
    load = Load(0, parent := new_tablet())
    load.run(100)
    load.settle()
    parent.term, sealed_ms = 3, parent.clock_ms
    seal(parent)
    parent.term, parent.clock_ms = 5, sealed_ms + 9_000
    parent.run(commands.put(b"late", b""))
    before = Meta.unpack(parent.machine.engine.get(keys.META))
    assert min(before.compacted, before.session_bytes) > 0
    for child in finish_copy(parent, *start_copy(parent)):
        meta = Meta.unpack(child.machine.engine.get(keys.META))
        assert meta[:5] == (1, 3, before.revision, sealed_ms, before.compacted)
        assert meta.session_bytes == before.session_bytes
        assert child.machine.snapshot_meta() == SnapshotMeta(1, 3, VOTERS)
        assert (child.machine.seal, child.machine.limits) == (None, LIMITS)


@pytest.mark.parametrize(
    ("value_bytes", "count"), [(1, copying.SLICE_RECORDS_MAX), (copying.SLICE_BYTES_MAX // 4, 5)]
)
def test_a_slice_is_bounded_by_records_and_by_bytes(value_bytes, count):
    parent = new_tablet()
    parent.run(*[commands.put(b"%d" % number, bytes(value_bytes)) for number in range(3 * count)])
    copier, _ = start_copy(parent)
    copier.step()
    assert copier.copied_count == count


def test_a_slice_decodes_only_a_few_large_change_records():
    parent = new_tablet()
    for entry in range(4):
        parent.run(*[commands.put(b"%d-%0100d" % (entry, number), b"") for number in range(100)])
    copier, _ = start_copy(parent)
    copier.step()
    assert copier.copied_count == 2


def test_the_registrations_of_leases_count_towards_the_size_of_a_slice():
    parent = new_tablet()
    for generation, lease in enumerate((b"a", b"b", b"c"), 1):
        parent.run(Grant(lease, 900), *[Attach(lease, generation, shard) for shard in range(1, 21)])
    copier, _ = start_copy(parent)
    copier.step(10)
    assert copier.copied_count == 4, "three deadlines and one lease"


def test_finishing_reads_no_range_and_writes_only_the_totals():
    parent = new_tablet()
    parent.run(*[commands.put(b"%d" % number, b"") for number in range(1_000)])
    copier, engines = start_copy(parent)
    while not copier.is_whole:
        copier.step()
    seal(parent)
    with patch.object(type(engines[0]), "scan") as scan, patch.object(type(engines[0]), "write") as write:
        copier.finish()
    scan.assert_not_called()
    assert [set(call.args[0]) for call in write.call_args_list] == [{keys.META, keys.CONFIGURATION}] * 2


@pytest.mark.parametrize("error", [DiskFull, DiskFailed])
def test_a_child_that_cannot_be_written_fails_the_copy_and_not_the_parent(error):
    parent = new_tablet()
    copier, engines = start_copy(parent)
    copier.step()
    assert copier.is_whole
    with patch.object(engines[1], "write", side_effect=error("no")):
        parent.put(b"a", b"1")
    assert parent.value(b"a") == b"1"
    assert not copier.is_whole
    for call in (copier.step, copier.finish):
        with pytest.raises(error):
            call()
    assert sum(child.machine.key_count for child in split(parent)) == 1


def test_an_apply_that_is_repeated_after_a_full_disk_is_copied_once():
    parent = new_tablet()
    copier, engines = start_copy(parent)
    copier.step()
    entry = parent.entry([commands.encode(None, [commands.incr(b"n")])])
    with patch.object(parent.machine.engine, "write", side_effect=DiskFull("no")), pytest.raises(DiskFull):
        parent.machine.apply([entry])
    parent.machine.apply([entry])
    seal(parent)
    assert [child.pairs() for child in finish_copy(parent, copier, engines)] == copied_afterwards(parent)


def test_a_stopped_copier_leaves_its_engines_alone():
    parent = new_tablet()
    copier, engines = start_copy(parent)
    copier.step()
    copier.stop()
    parent.put(b"a", b"1")
    assert [engine.get(b"ha") for engine in engines] == [None, None]
