"""A revision that deletes many keys is logged in parts. Every reader of the log sees what it would see of one
record."""

from unittest.mock import patch

import pytest

from kvstore.errors import Compacted
from kvstore.store import Machine, StoreLimits, commands
from kvstore.store.etcd import apply, evaluation
from kvstore.store.etcd.ops import EtcdLargeShrink, EtcdLargeTxn, EtcdOpen
from kvstore.store.etcd.space import PREFIX, lease_id
from kvstore.store.etcd.tree import Delete, Put, Txn
from kvstore.store.format import keys
from kvstore.store.kv.ops import CompactHistory
from kvstore.store.kv.queries import ChangePage
from kvstore.store.leases.ops import Grant
from kvstore.store.quotas.use import Use
from kvstore.store.results import OK, TOO_MUCH
from kvstore.store.stream import rows
from tests.support.packed_queries import ask_packed
from tests.support.split_tablets import new_tablet, split

NAMES = [b"k%02d" % number for number in range(40)]
DELETE = EtcdLargeTxn(Txn([], [Put(b"z"), Delete(b"k2", b"l"), Put(b"y"), Delete(b"k", b"l"), Put(b"a")], []))
REVISION = 5
ENTRY = (commands.put(b"before", b""), DELETE, commands.put(PREFIX + NAMES[7], b"again"))


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(apply, "PART_CHANGES", 3)


def filled(tablet):
    puts = [Put(name, name * 20 * at, lease=at % 2) for at, name in enumerate(NAMES)]
    tablet.run(EtcdOpen(0, 0), Grant(lease_id(1), 60_000), EtcdLargeTxn(Txn([], puts, [])))
    tablet.run(EtcdLargeTxn(Put(b"y", b"old")))
    return tablet


def changes(machine, place=(1, 0)):
    found = []
    while place[0] <= machine.revision:
        page = ChangePage(*ask_packed(machine, ["changes", place[0], {"prev": True, "ordinal": place[1]}]))
        found, place = found + page.rows, (page.next_revision, page.next_ordinal)
    return found


def seen(tablet):
    machine, streamed, place = tablet.machine, [], (1, 0)
    while place is not None:
        found, _, place = ask_packed(machine, ["changed_rows", *place, machine.revision, [], []])
        streamed += found
    newest = machine.revision
    states = [[tablet.get(PREFIX + key, at) for key in (b"y", *NAMES)] for at in range(1, newest + 1)]
    return changes(machine), changes(machine, (min(newest, REVISION), 7)), streamed, states


def test_watches_the_change_stream_and_old_reads_see_what_one_record_shows(make_tablet, monkeypatch):
    monkeypatch.setattr(rows, "SLICE_WORK", 1)
    parted, whole = filled(make_tablet("rocks")), filled(make_tablet())
    assert parted.run(*ENTRY)[1][:2] == [OK, REVISION]
    with patch.object(apply, "PART_CHANGES", 100):
        whole.run(*ENTRY)
    assert len(parted.pairs()) > len(whole.pairs()) + len(NAMES) // 3
    assert seen(parted) == seen(whole)
    assert not any(key.startswith(keys.LEASED_KEY) for key, _ in parted.pairs())


def test_the_bytes_of_a_part_and_its_markers(tablet):
    tablet.run(EtcdLargeTxn(Txn([], [Put(b"%d" % number) for number in range(4)], [])))
    tablet.run(EtcdLargeShrink(Delete(b"0", b"9")))
    stored, marker = dict(tablet.pairs()), keys.marker(PREFIX + b"3", 2)
    assert stored[marker] == bytes.fromhex("0000000000000003")
    assert stored[bytes.fromhex("63 0000000000000002 0000000000000003")].endswith(
        b"\x02\x01\x91\xc4\x19" + marker + b"\x94\xc4\x0e_etcd/{etcd}/3\x01\x01\xc4\x19"
        + bytes.fromhex("00 0000000000000001 0000000000000001 0000000000000001")
    )  # fmt: skip


def test_between_two_slices_nothing_shows_and_a_copy_comes_to_the_same_state(make_tablet, tmp_path):
    tablet, copies = filled(make_tablet()), []
    before, entries = seen(tablet), [tablet.entry([commands.encode(None, [DELETE])])]
    while not tablet.machine.apply_slice(entries, work=60):
        assert seen(tablet) == before
        copies.append(str(tmp_path / f"copy-{len(copies)}"))
        tablet.machine.checkpoint(copies[-1])
    assert len(copies) > 3
    for directory in copies:
        machine = Machine(tablet.engines.open(directory))
        machine.apply(entries)
        assert list(machine.engine.scan(b"", b"\xff")) == tablet.pairs()


def test_a_child_of_a_split_has_the_parts():
    parent = filled(new_tablet())
    parent.run(DELETE)
    expected = changes(parent.machine), parent.get(PREFIX + NAMES[9], 3)
    found = [(changes(child.machine), child.get(PREFIX + NAMES[9], 3)) for child in split(parent)]
    assert sorted(found, key=lambda each: len(each[0])) == [([], None), expected]


@pytest.mark.parametrize("history_revisions", [1, 1000])
def test_compaction_removes_a_few_parts_at_a_time_and_leaves_nothing(make_tablet, history_revisions):
    tablet, limits = filled(make_tablet()), StoreLimits(history_revisions=history_revisions)
    tablet.run(commands.set_limits(limits), *ENTRY, commands.put(b"later", b""))
    step_count = 0
    while any(key.startswith(keys.change(REVISION)) for key, _ in tablet.pairs()):
        tablet.run(CompactHistory(REVISION))
        tablet.reopen()
        step_count += 1
        with pytest.raises(Compacted):
            changes(tablet.machine, (REVISION, 0))
    assert step_count > 1
    assert not any(key.startswith((keys.MARKER, keys.OLD)) for key, _ in tablet.pairs())


@pytest.mark.parametrize(
    ("limit", "fitting"), [("LARGE_DELETED_KEYS_MAX", 40), ("DELETED_NAME_BYTES_MAX", 120)]
)
def test_deleted_keys_have_limits_of_their_own(tablet, monkeypatch, limit, fitting):
    filled(tablet)
    for name, value in (
        ("DELETED_KEYS_MAX", 5),
        ("READ_KEYS_MAX", 35),
        ("READ_BYTES_MAX", 10),
        (limit, fitting - 1),
    ):
        monkeypatch.setattr(evaluation, name, value)
    op = EtcdLargeShrink(Delete(b"k", b"l"))
    assert (tablet.run(op)[0][::2], tablet.machine.key_count) == ([TOO_MUCH, fitting - 1], 41)
    monkeypatch.setattr(evaluation, limit, fitting)
    assert (tablet.run(op)[0][0], tablet.machine.key_count) == (OK, 1)


def test_a_meter_counts_the_delete_when_it_takes_effect(tablet):
    machine = filled(tablet).machine
    machine.meters.keep((PREFIX,))
    while machine.meters.count_page():
        pass
    before, entries = machine.use_of(PREFIX), [tablet.entry([commands.encode(None, [DELETE])])]
    while not machine.apply_slice(entries, work=60):
        assert machine.use_of(PREFIX) == before
    assert (before.keys, machine.use_of(PREFIX)) == (41, Use(3 * len(PREFIX + b"a"), 3))
