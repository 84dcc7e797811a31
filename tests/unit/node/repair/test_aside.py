"""Putting aside a quarantined replica, whose tablet may be gone or far behind its log."""

from contextlib import closing

import msgpack
import pytest

from kvstore.files import OsFiles
from kvstore.node.disk.tablets import Tablets
from kvstore.node.repair.aside import ENTRIES, Aside
from kvstore.node.repair.quarantine import QuarantinedReplica
from kvstore.node.repair.writing import TabletWriter
from kvstore.placement import ShardMap
from kvstore.raft.messages import NORMAL, Configuration, Entry
from kvstore.store import commands
from kvstore.store.engine.rocks import RocksEngines
from kvstore.store.machine import Machine
from tests.support.fake_runtime import FakeRuntime


@pytest.mark.parametrize("has_tablet", [False, True])
def test_entries_that_no_tablet_can_apply_are_kept_as_they_are(tmp_path, has_tablet):
    files, runtime, errors = OsFiles(), FakeRuntime(), []
    tablets = Tablets(files, str(tmp_path), "n1", RocksEngines(files))
    files.mkdirs(tablets.tablets)
    if has_tablet:
        with closing(Machine(tablets.open_engine(tablets.path(tablets.fresh_name(3, 1))))) as tablet:
            tablet.bootstrap(Configuration())
            tablet.flush()()
    payload = commands.payload(7, [commands.encode(None, [commands.put(b"only", b"copy")])])
    damaged = QuarantinedReplica("damage", True, None, [Entry(index, 2, NORMAL, payload) for index in (8, 9)])
    aside = Aside(runtime, files, str(tmp_path), tablets, TabletWriter(tablets, None, ShardMap(4), Machine))
    aside.put_damaged((3, 1), damaged, errors.append)
    runtime.run()
    assert errors == [""]
    assert "3-1-entries" in aside.describe()
    with (tmp_path / "aside/3-1-entries" / ENTRIES).open("rb") as kept:
        assert list(msgpack.Unpacker(kept)) == [[8, 2, NORMAL, payload], [9, 2, NORMAL, payload]]
