"""Whatever an entry does, each of its slices is small, and slicing changes nothing that it writes."""

import tracemalloc

import pytest

from kvstore.errors import DiskFull, NotReady
from kvstore.store import Machine, commands, write_batch
from kvstore.store.commands import RequestIdentity
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdLargeShrink, EtcdLargeTxn, EtcdRevoke
from kvstore.store.etcd.space import PREFIX, lease_id
from kvstore.store.leases.apply import REVOKED
from kvstore.store.leases.ops import Ended, Grant
from kvstore.store.redis.ops import Write
from kvstore.store.restore.ops import BeginRestore, EndRestore, Restore
from kvstore.store.slices import BYTES_PER_WORK
from kvstore.store.txn.ops import GET, VERSION, Decide, Prepare, Txn
from tests.support.shares import few

NAMES = [b"%03d" % number for number in range(120)]
KEYS = [PREFIX + name for name in NAMES]
LEASE = lease_id(7)
VALUE_BYTES = 32 << 10
WORK = 2 * VALUE_BYTES // BYTES_PER_WORK
ENDLESS = 1 << 60

DELETES = [commands.delete(key) for key in KEYS]
PUTS = [commands.put(key, b"new") for key in KEYS]
COMPARES = [[key, VERSION, 0, 1] for key in KEYS]


def one(*ops, identity=None):
    return [[commands.encode(identity, ops)]]


def sent_in(number, op):
    return commands.encode(RequestIdentity(b"session", number, 0, 0, None, None, b"p"), [op])


ENTRIES = {
    "transaction": one(Txn(COMPARES, DELETES, [])),
    "transaction over shards": one(
        Prepare(b"t", 9_000, [(0, 9_000)], COMPARES, PUTS, [], None, False), Decide(b"t", True, True)
    ),
    "batch of puts": one(*PUTS),
    "batch with an identity": one(*DELETES, identity=RequestIdentity(b"s", 1, 0, 0, None, None, b"p")),
    "failed conditions": one(*(commands.put(key, b"", if_absent=True) for key in KEYS)),
    "many commands": [[commands.encode(None, [op]) for op in PUTS]],
    "many results": [[sent_in(number, Txn([], [[GET, key]], [])) for number, key in enumerate(KEYS)]],
    "many entries": [[commands.encode(None, [op])] for op in DELETES],
    "range deletes": one(*(commands.delete_range(PREFIX, None, limit=2) for _ in range(60))),
    "expiry": one(commands.expire(1, 1000)),
    "end of a lease": one(Ended([[LEASE, 1, REVOKED]], 1000)),
    "end of etcd's lease": one(EtcdRevoke(7)),
    "etcd's delete": one(EtcdLargeShrink(tree.Delete(b"0", b"9"))),
    "etcd's transaction": one(
        EtcdLargeTxn(
            tree.Txn(
                [tree.Compare(b"0", b"9", tree.VERSION, tree.EQUAL, 1)],
                [tree.Put(name) for name in NAMES],
                [],
            )
        )
    ),
    "Redis' write": one(
        Write(1, 0, {key: number + 1 for number, key in enumerate(KEYS)}, dict.fromkeys(KEYS), [])
    ),
}


def filled(tablet):
    tablet.run(Grant(LEASE, 60_000))
    tablet.run(*(commands.put(key, key[-1:] * VALUE_BYTES, ttl_ms=1_000, lease=LEASE) for key in KEYS))
    tablet.clock_ms += 2_000
    return tablet


def apply_in_slices(machine, entries, work, between=lambda: None):
    count = 0
    while count < len(entries):
        count += len(machine.apply_slice(entries[count:], wants_results=False, work=work))
        if machine.is_paused:
            between()


@pytest.mark.slow
@pytest.mark.parametrize("name", ENTRIES)
def test_an_entry_holds_few_of_its_values_at_a_time_and_writes_the_same(make_tablet, monkeypatch, name):
    monkeypatch.setattr(write_batch, "FETCHED_BYTES_MAX", VALUE_BYTES)
    monkeypatch.setattr(write_batch, "PAGE_BYTES_MAX", VALUE_BYTES)
    # The memory engine would hand out its values without copying them.
    whole, sliced = filled(make_tablet()), filled(make_tablet("rocks"))
    entries = [whole.entry(each) for each in ENTRIES[name]]
    apply_in_slices(whole.machine, entries, ENDLESS)
    tracemalloc.start()
    try:
        apply_in_slices(sliced.machine, entries, WORK)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(KEYS) * VALUE_BYTES / 4
    assert sliced.machine.state_hash == whole.machine.state_hash
    assert sliced.pairs() == whole.pairs()


@pytest.mark.parametrize("name", few(ENTRIES, 5))
def test_an_entry_with_small_values_pauses_after_a_few_keys(tablet, name):
    tablet.run(Grant(LEASE, 60_000))
    tablet.run(*(commands.put(key, b"1", ttl_ms=1_000, lease=LEASE) for key in KEYS))
    tablet.clock_ms += 2_000
    entries, pauses = [tablet.entry(each) for each in ENTRIES[name]], []
    apply_in_slices(tablet.machine, entries, 40, lambda: pauses.append(None))
    assert len(pauses) >= (1 if name == "batch of puts" else len(KEYS) // 40)


@pytest.mark.slow
def test_a_copy_made_between_any_two_slices_applies_the_entry_like_the_original(make_tablet, tmp_path):
    tablet = filled(make_tablet())
    entries, copies = [tablet.entry(ENTRIES["transaction"][0])], []

    def copy():
        copies.append(str(tmp_path / f"copy-{len(copies)}"))
        assert tablet.machine.checkpoint(copies[-1]).index == entries[0].index - 1

    apply_in_slices(tablet.machine, entries, 60 * WORK, copy)
    assert len(copies) > 3
    for directory in copies:
        machine = Machine(tablet.engines.open(directory))
        machine.apply(entries)
        assert list(machine.engine.scan(b"", b"\xff")) == tablet.pairs()


def test_an_entry_begins_anew_after_the_disk_was_full_in_its_middle(make_tablet, monkeypatch):
    tablet, other = filled(make_tablet()), filled(make_tablet())
    entries = [tablet.entry(ENTRIES["transaction over shards"][0])]
    other.machine.apply(entries)
    machine, count = tablet.machine, tablet.machine.written_count
    while machine.written_count == count:
        machine.apply_slice(entries, work=WORK)

    def full(writes):
        raise DiskFull("no space")

    with monkeypatch.context() as patch:
        patch.setattr(machine.engine, "write", full)
        with pytest.raises(DiskFull):
            machine.apply(entries)
    assert tablet.value(KEYS[0]) == b"0" * VALUE_BYTES
    machine.apply(entries)
    assert tablet.pairs() == other.pairs()


def test_a_restored_shard_stays_closed_until_the_last_slice(tablet):
    tablet.run(BeginRestore(b"id", 0, 0))
    ops = [Restore(b"id", [commands.put(b"a", b"1")]), EndRestore(b"id", True), commands.put(b"b", b"2")]

    def read():
        assert tablet.machine.is_closed
        with pytest.raises(NotReady):
            tablet.get(b"a")

    apply_in_slices(tablet.machine, [tablet.entry(commands.encode(None, [op]) for op in ops)], 1, read)
    assert tablet.value(b"a") == b"1"
