"""Reading a whole tablet in bounded steps, around damage, and through an overlay."""

from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from chaos.faults.rot import flip
from kvstore.errors import Corrupt
from kvstore.files import OsFiles
from kvstore.store import MemoryEngines
from kvstore.store.engine import walks
from kvstore.store.engine.overlay import Overlay
from kvstore.store.engine.rocks import RocksEngines
from tests.support.sim_files import SimFiles


def test_a_long_run_of_deleted_records_takes_many_steps(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(walks, "PAGE_DELETED", 50)
    monkeypatch.setattr(walks, "PAGE_RECORDS", 7)
    records = {b"h/users/%d" % number: b"v" for number in range(2000)}
    kept = {key: value for key, value in records.items() if not b"h/users/11" < key < b"h/users/97"}
    with closing(RocksEngines(OsFiles()).open(str(tmp_path))) as engine:
        engine.write(records)
        engine.write(dict.fromkeys(records.keys() - kept.keys()))
        pages = list(walks.pages(engine))
    assert [pair for page in pages for pair in page] == sorted(kept.items())
    assert max(map(len, pages)) == 7
    assert 1800 / 50 < pages.count([]) < 1000


def test_full_pages_share_one_scan(tmp_path: Path) -> None:
    records = {b"V%d" % number: bytes(walks.PAGE_BYTES) for number in range(10)}
    with closing(RocksEngines(OsFiles()).open(str(tmp_path))) as engine:
        engine.write(records)
        watched = Mock(wraps=engine)
        assert list(walks.pages(watched)) == [[pair] for pair in records.items()]
    assert watched.scan.call_count == 1


def test_an_interrupted_walk_does_not_keep_a_closed_tablet_locked(tmp_path: Path) -> None:
    engines = RocksEngines(OsFiles())
    with closing(engines.open(str(tmp_path))) as engine:
        engine.write(dict.fromkeys((b"a", b"b"), bytes(walks.PAGE_BYTES)))
        with closing(walks.pages(engine)) as pages:
            assert len(next(pages)) == 1
    engines.open(str(tmp_path)).close()


@pytest.mark.parametrize("seed", range(3))
def test_around_damage_every_record_is_either_the_newest_or_in_a_named_range(
    tmp_path: Path, seed: int
) -> None:
    rng, engines = Random(seed), RocksEngines(OsFiles())
    keys = [
        b"h" + rng.choice((b"%d" % number, b"user/%05d" % number, rng.randbytes(9))) for number in range(2000)
    ]
    newest = {key: rng.randbytes(200) for key in keys}
    with closing(engines.open(str(tmp_path))) as engine:
        for records in (dict.fromkeys(keys, b"outdated"), newest):
            engine.write(records)
            engine.flush()
    table, lost = max(tmp_path.glob("*.sst")), []
    for _ in range(4):
        flip(table, rng.randrange(400_000))
    with closing(engines.open_read_only(str(tmp_path))) as engine:
        found = dict(walks.readable(engine, b"h", b"i", lambda *bounds: lost.append(bounds)))
        with pytest.raises(Corrupt):
            list(walks.pages(engine))
    assert found == {key: newest[key] for key in keys if not any(start <= key < end for start, end in lost)}
    assert 0 < len(newest) - len(found) <= 4 * 21, "a block has about 20 records"


def test_the_error_of_a_scan_does_not_keep_a_closed_tablet_locked(tmp_path: Path) -> None:
    engines = RocksEngines(OsFiles())
    with closing(engines.open(str(tmp_path))) as engine:
        engine.write({b"h": b"value"})
        engine.flush()
        flip(max(tmp_path.glob("*.sst")), 5)
        with pytest.raises(Corrupt) as kept:
            list(walks.pages(engine))
    engines.open(str(tmp_path)).close()
    assert "checksum" in str(kept.value)


def test_an_overlay_reads_like_an_engine_that_took_its_writes() -> None:
    rng, keys = Random(1), [bytes([number]) for number in range(30)]
    base, model = (MemoryEngines(SimFiles()).open("t") for _ in range(2))
    for each in (base, model):
        each.write(dict.fromkeys(keys[::2], b"old"))
    overlay = Overlay(base)
    for _ in range(60):
        bounds, reverse = sorted(rng.sample(keys, 2)), rng.random() < 0.5
        assert list(overlay.scan(*bounds, reverse=reverse)) == list(model.scan(*bounds, reverse=reverse))
        assert overlay.get_many(keys) == model.get_many(keys)
        writes = {rng.choice(keys): rng.choice((None, b"", rng.randbytes(2)))}
        overlay.write(writes)
        model.write(writes)
    assert dict(base.scan(b"", walks.END)) == dict.fromkeys(keys[::2], b"old")
