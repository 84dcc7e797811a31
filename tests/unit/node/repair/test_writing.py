"""A shard's tablet is made from a copy of its ancestor, on RocksDB."""

from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvstore.files import OsFiles
from kvstore.node.disk.tablets import Tablets
from kvstore.node.repair.writing import LogTail, TabletWriter
from kvstore.placement import ShardMap
from kvstore.raft.messages import NORMAL, Configuration, Entry
from kvstore.store import commands
from kvstore.store.engine.rocks import RocksEngines
from kvstore.store.format import keys
from kvstore.store.machine import Machine
from kvstore.store.txn.ops import Prepare
from tests.support.shares import few

KEYS = [b"k%d" % number for number in range(40)]


def entry(index: int, *ops: object) -> Entry:
    return Entry(index, 1, NORMAL, commands.payload(5, [commands.encode(None, ops)]))


@pytest.mark.parametrize("shard", few([3, 6], 1))
def test_a_grandchild_gets_its_keys_of_tablet_and_log_and_no_prepared_transaction(
    tmp_path: Path, shard: int
) -> None:
    tablets = Tablets(OsFiles(), str(tmp_path), "n1", RocksEngines(OsFiles()))
    tablets.prepare()
    puts = [commands.put(key, b"v") for key in KEYS]
    prepare = Prepare(b"t", 9_000, [(0, 9_000)], [], puts[:20], [], None, False)
    with closing(Machine(tablets.open_engine(tablets.path("parent")))) as parent:
        parent.bootstrap(Configuration(voters=("n1/1",)))
        parent.apply([entry(1, *puts[:20]), entry(2, prepare)])
        writer = TabletWriter(tablets, None, ShardMap(1), Machine)
        ancestor = SimpleNamespace(shard=0, machine=parent)
        writer.write_part(
            ancestor, LogTail((0, 1), range(0), [entry(3, *puts[20:])]), shard, tablets.path("part")
        )
        assert (parent.applied, parent.seal, parent.intents.prepared_count) == (2, None, 1)
    with closing(Machine(tablets.open_engine(tablets.path("part")))) as part:
        found = {key[1:] for key, _ in part.engine.scan(keys.HEAD, keys.HEAD_END)}
        assert found == {key for key in KEYS if ShardMap(1, 3).shard_of(key) == shard}
        assert (part.key_count, part.intents.prepared_count, part.seal) == (len(found), 0, None)
    assert OsFiles().list(tablets.tablets) == ["parent", "part"]
