"""The sweep on RocksDB, which keeps deleted records for a while."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from kvstore.files import OsFiles
from kvstore.ports.redis.service import sweeps as redis_sweeps
from kvstore.store.engine.interface import TooManyDeleted
from kvstore.store.engine.rocks import RocksEngines
from kvstore.store.format.keys import HEAD, HEAD_END
from kvstore.store.redis.space import prefix_of


@pytest.mark.parametrize("stem", [b"", b"user:", bytes(100)])
def test_a_sweep_pauses_among_removed_members_and_misses_none_of_the_others(tmp_path, monkeypatch, stem):
    monkeypatch.setattr(redis_sweeps, "SKIPPED_MAX", 20)
    prefix, swept_id = HEAD + prefix_of(0), (7).to_bytes(8)
    members = [prefix + b"m" + swept_id + stem + b"%04d" % number for number in range(2000)]
    neighbours = [prefix + b"m" + number.to_bytes(8) for number in (6, 8)]
    with closing(RocksEngines(OsFiles()).open(str(tmp_path))) as engine:
        engine.write(dict.fromkeys([*members, *neighbours, prefix + b"g" + swept_id], b""))
        engine.write({key: None for number, key in enumerate(members) if number % 300 > 1})
        with pytest.raises(TooManyDeleted):
            list(engine.scan(HEAD, HEAD_END, skipped_max=20))
        machine = SimpleNamespace(head=engine.get, engine=engine)
        sweep = redis_sweeps._Sweep(SimpleNamespace(machine=machine), 1, prefix_of(0))
        slices = []
        while not sweep.has_ended:
            slices.append(sweep.next_slice(lambda: True))
            engine.write({HEAD + key: None for key in slices[-1]})
        assert [key for key, _ in engine.scan(HEAD, HEAD_END)] == neighbours
    assert slices.count({}) > 50
