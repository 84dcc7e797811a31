"""A meter stays exact whatever is applied while it counts, and changes nothing that is written."""

from random import Random
from unittest.mock import patch

import pytest

from kvstore.raft.messages import NORMAL, Entry
from kvstore.store import Machine, MemoryEngines, commands
from kvstore.store.quotas import use
from kvstore.store.quotas.use import Use
from kvstore.store.txn.ops import Decide, Prepare
from tests.support.sim_files import SimFiles


def _machine() -> Machine:
    return Machine(MemoryEngines(SimFiles()).open("tablet"))


def _entry(machine: Machine, *ops) -> Entry:
    return Entry(machine.applied + 1, 1, NORMAL, commands.payload(1, [commands.encode(None, ops)]))


@pytest.mark.parametrize("seed", range(5))
def test_a_meter_is_exact_although_it_counts_between_the_slices_of_writes(seed: int) -> None:
    rng, machine, plain = Random(seed), _machine(), _machine()
    values: dict[bytes, bytes] = {}
    with patch.object(use, "PAGE_RECORDS_MAX", 2):
        for _ in range(60):
            ops = []
            for key in (b"%c/%d" % (rng.choice(b"ab"), rng.randrange(30)) for _ in range(5)):
                if rng.random() < 0.3:
                    values.pop(key, None)
                    ops.append(commands.delete(key))
                else:
                    values[key] = bytes(rng.choice((0, 5, 2000)))
                    ops.append(commands.put(key, values[key], ttl_ms=rng.choice((None, 9000))))
            entry = _entry(machine, *ops)
            plain.apply([entry])
            while not machine.apply_slice([entry], work=1):
                if rng.random() < 0.03:
                    machine.meters.keep(rng.choice([(), (b"a/",), (b"a/", b"a/1"), (b"a/1", b"b")]))
                machine.meters.count_page()
            for prefix in machine.meters.prefixes:
                sizes = [len(key) + len(value) for key, value in values.items() if key.startswith(prefix)]
                assert machine.use_of(prefix) in (None, Use(sum(sizes), len(sizes)))
    machine.meters.keep((b"",))
    while machine.meters.count_page():
        pass
    assert machine.use_of(b"").keys == len(values)
    assert machine.state_hash == plain.state_hash


def test_a_page_is_bounded_by_its_bytes() -> None:
    machine = _machine()
    machine.apply([_entry(machine, *(commands.put(b"%d" % each, bytes(600_000)) for each in range(3)))])
    rows, rest = use.page_of(machine.engine, [b""], b"")
    assert (len(rows), rest) == (2, b"2")


@pytest.mark.parametrize("commit", [True, False])
def test_a_prepared_transaction_counts_until_it_is_decided(commit: bool) -> None:
    machine = _machine()
    machine.meters.keep((b"a",))
    machine.meters.count_page()
    prepare = Prepare(b"t", 5000, [(0, 5000)], [], [commands.put(b"a", b"123")], [], None, False)
    machine.apply([_entry(machine, prepare)])
    assert machine.use_of(b"a") == Use(4, 1)
    machine.apply([_entry(machine, Decide(b"t", commit, True))])
    assert machine.use_of(b"a") == (Use(4, 1) if commit else Use())


def test_a_users_own_key_below_the_prefix_of_redis_counts() -> None:
    assert use.use_of(b"_redis/x", 100) == Use(108, 1)
