from pathlib import Path

import pytest

from kvstore.store import Engines, StoreLimits
from kvstore.store.deadlines import Deadlines
from kvstore.store.engine.head_cache import HeadCache, HeadCacheBudget
from kvstore.store.engine.interface import Engine
from kvstore.store.format.records import Meta
from kvstore.store.leases.apply import EndedCount
from kvstore.store.restore.apply import Restoring
from kvstore.store.sessions import Sessions
from kvstore.store.slices import at_once
from kvstore.store.txn.intents import Intents
from kvstore.store.write_batch import WriteBatch


def _draft_on(engine: Engine) -> WriteBatch:
    caches = (Deadlines(engine), Intents(engine), Sessions(engine), Restoring(engine), EndedCount(engine))
    return WriteBatch(engine, Meta(), StoreLimits(), *caches, HeadCache(engine, HeadCacheBudget(100)))


@pytest.fixture
def batch(engines: Engines, tmp_path: Path) -> WriteBatch:
    engine = engines.open(str(tmp_path / "t"))
    engine.write({b"za": b"engine", b"zb": b"engine", b"zd": b"engine"})
    return _draft_on(engine)


def write_over(batch: WriteBatch) -> None:
    batch.pending = {b"zb": None, b"zc": b"pending", b"ze": b"pending"}
    batch.writes = {b"za": b"writes", b"ze": None, b"zbb": b"writes"}


def test_reads_see_the_newest_layer(batch: WriteBatch) -> None:
    write_over(batch)
    found = {key: batch.get(key) for key in (b"za", b"zb", b"zc", b"zd", b"ze", b"zf")}
    assert found == {
        b"za": b"writes",
        b"zb": None,
        b"zc": b"pending",
        b"zd": b"engine",
        b"ze": None,
        b"zf": None,
    }


def test_scans_merge_the_layers_in_order(batch: WriteBatch) -> None:
    write_over(batch)
    assert list(batch.scan(b"z", b"{")) == [
        (b"za", b"writes"),
        (b"zbb", b"writes"),
        (b"zc", b"pending"),
        (b"zd", b"engine"),
    ]
    assert [key for key, _ in batch.scan(b"zb", b"zd")] == [b"zbb", b"zc"]
    assert [key for key, _ in batch.scan(b"ze", b"{")] == []


def test_a_head_is_looked_up_once(batch: WriteBatch, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[bytes] = []
    get = batch.engine.get
    monkeypatch.setattr(batch.engine, "get", lambda key: asked.append(key) or get(key))
    assert batch.head(b"za") == b"engine"
    assert batch.head(b"za") == b"engine"
    assert batch.head(b"absent") is None
    assert batch.head(b"absent") is None
    assert asked == [b"za", b"absent"]


def test_the_hash_depends_on_what_is_written_not_on_how_entries_are_grouped(batch: WriteBatch) -> None:
    twin = _draft_on(batch.engine)
    for one in (batch, twin):
        for index in (1, 2):
            one.writes[b"k%d" % index] = None if index == 2 else b"v"
            at_once(one.finish_entry(index, 1))
            if one is twin:
                one.pending = {}
    assert batch.state_hash == twin.state_hash != 0
