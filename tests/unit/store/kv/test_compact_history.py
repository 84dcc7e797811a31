"""The op that compacts without writes, pins with a name, and the work of reading after a mass expiry."""

from random import Random

import pytest

from kvstore.backup_format.pace import Pace
from kvstore.store import MemoryEngines, StoreLimits, commands
from kvstore.store.etcd import tree
from kvstore.store.etcd.ops import EtcdOpen, EtcdTxn
from kvstore.store.kv.compaction import PINS_MAX
from kvstore.store.kv.ops import CompactHistory, CompactResult
from kvstore.store.restore.ops import PinNamed
from tests.support.packed_queries import ask_packed
from tests.support.sim_files import SimFiles
from tests.support.tablets import Tablet


def _tablet() -> Tablet:
    return Tablet(MemoryEngines(SimFiles()), "tablet", StoreLimits(history_ms=1000))


def _compact(tablet: Tablet, through: int = 0) -> CompactResult:
    while True:
        [result] = tablet.apply(commands.encode(None, [CompactHistory(through)]))[0].results
        if not CompactResult(*result).has_more:
            return CompactResult(*result)


@pytest.mark.parametrize("seed", range(10))
def test_the_op_works_exactly_when_something_is_overdue_and_the_same_after_a_restart(seed: int) -> None:
    rng, tablet = Random(seed), _tablet()
    for _ in range(60):
        tablet.clock_ms += rng.choice((0, 10, 700, 3000))
        key, machine = b"k%d" % rng.randrange(3), tablet.machine
        choices = [commands.put(key, bytes(rng.choice((1, 2000)))), commands.delete(key)]
        choices.append(PinNamed(b"b", None, rng.choice((0, 2000))))
        if rng.random() < 0.6:
            tablet.run(rng.choice(choices))
            continue
        is_overdue, before = machine.has_overdue(tablet.clock_ms), (machine.revision, machine.compacted)
        _compact(tablet)
        assert is_overdue == (before != (machine.revision, machine.compacted))
        assert not machine.has_overdue(tablet.clock_ms)
    twin = Tablet(MemoryEngines(SimFiles()), "twin")
    for entry in tablet.log:
        twin.machine.apply([entry])
        twin.machine._compaction.reset()
    assert twin.machine.state_hash == tablet.machine.state_hash


def test_etcds_longer_history_holds_unless_a_revision_is_given() -> None:
    tablet = _tablet()
    tablet.run(EtcdOpen(1000, 60_000))
    for _ in range(3):
        tablet.run(EtcdTxn(tree.Put(b"a", b"1")))
    tablet.clock_ms += 30_000
    assert _compact(tablet).compacted == 0
    assert tablet.machine.has_overdue(tablet.clock_ms + 31_000)
    assert _compact(tablet, through=4).compacted == 4


@pytest.mark.parametrize("count", [2, PINS_MAX + 1])
def test_a_backup_releases_only_its_own_pin(count: int) -> None:
    tablet = _tablet()
    tablet.run(commands.put(b"k", b"1"))
    for number in range(count):
        tablet.run(PinNamed(b"%d" % number, None, 60_000))
    tablet.run(commands.put(b"k", b"2"))
    for number in range(count - 1):
        tablet.run(PinNamed(b"%d" % number, None, 0))
    assert _compact(tablet, through=2).is_pinned


def test_a_scan_from_before_a_mass_expiry_decodes_its_record_once_and_is_not_taken_for_load() -> None:
    tablet = _tablet()
    tablet.apply(
        commands.encode(None, [commands.put(b"k%03d" % n, b"v" * 100, ttl_ms=5) for n in range(500)])
    )
    tablet.clock_ms += 10
    tablet.run(commands.expire(1, 500))
    options = {"revision": 500, "limit": 125, "cost": 10_000, "metered": True}
    rows, *_, cost = ask_packed(tablet.machine, ["scan", b"", None, options])
    assert len(rows) == 125
    pace = Pace()
    pace.rest_s(0.001, 125, 0)
    assert pace.rest_s(0.01, 125, 0, cost) == 0 < pace.rest_s(0.01, 125, 0)
