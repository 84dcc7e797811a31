"""Every message and record has a feature level, and a node uses none above the cluster's level."""

import textwrap
from pathlib import Path
from typing import get_args

import pytest

from kvstore.errors import Unsupported
from kvstore.levels import OLDEST
from kvstore.node import features
from kvstore.node.features import LEVELS, NODE_PREFIX, SUPPORTED, Features
from kvstore.raft.messages import Message
from kvstore.store import commands, queries
from kvstore.store.kv.ops import PutOptions, RangeOptions
from kvstore.store.ops import OPS
from kvstore.store.txn import ops as txn_commands
from kvstore.wal import Record
from kvstore.wire.peer import PeerMessage

AT_OLDEST = Path(__file__).with_name("at_oldest_level.txt")


def test_whatever_the_previous_release_does_not_know_has_a_level() -> None:
    """Do not add lines to the file: give a new message, op, query or record the newest level."""
    known = {
        "messages": (*get_args(PeerMessage), *get_args(Message)),
        "ops": (*OPS, txn_commands.GET, *PutOptions.__annotations__, *RangeOptions.__annotations__),
        "queries": queries.QUERIES,
        "records": get_args(Record),
    }
    lines = []
    for part, all_of_it in known.items():
        barred = getattr(Features(), f"barred_{part}")
        names = sorted(str(getattr(each, "__name__", each)) for each in all_of_it if each not in barred)
        lines += textwrap.wrap(" ".join(names), 110, initial_indent=f"{part}: ", subsequent_indent="  ")
    assert "\n".join(lines) + "\n" == AT_OLDEST.read_text()


def test_everything_of_this_release_may_be_used_at_its_own_level() -> None:
    mine = Features()
    mine.rise(SUPPORTED)
    assert [mine.barred_messages, mine.barred_ops, mine.barred_queries, mine.barred_records] == [
        frozenset()
    ] * 4
    assert mine.barred_meta_keys == ()


def test_the_level_rises_to_what_the_release_supports_and_never_falls() -> None:
    levels = []
    mine = Features()
    mine.on_rise.append(lambda: levels.append(mine.level))
    for level in (OLDEST, SUPPORTED + 1, SUPPORTED, OLDEST, SUPPORTED):
        mine.rise(level)
    assert (mine.level, levels) == (SUPPORTED, [SUPPORTED])


def test_a_record_of_the_meta_shard_waits_for_its_level(coming: Features) -> None:
    record = commands.encode(None, [commands.put(NODE_PREFIX + b"n1", b"{}")])
    other = commands.encode(None, [commands.put(b"level", b"1"), commands.expire(1, 1)])
    mine = coming
    with pytest.raises(Unsupported, match="run `kvctl cluster upgrade`"):
        mine.check_command(record, is_meta=True)
    mine.check_command(record)
    mine.check_command(other, is_meta=True)
    mine.rise(SUPPORTED)
    mine.check_command(record, is_meta=True)


@pytest.fixture
def coming(monkeypatch: pytest.MonkeyPatch) -> Features:
    """Simulates a level that has neither increments nor TTLs yet."""
    later = features.Level("9.9", ops=(commands.INCR, "ttl_ms"), queries=("scan",), meta_keys=(NODE_PREFIX,))
    monkeypatch.setitem(LEVELS, SUPPORTED, later)
    return Features()


@pytest.mark.parametrize(
    "op",
    [
        commands.incr(b"a"),
        commands.put(b"a", b"", ttl_ms=5),
        txn_commands.Txn(*([], [commands.incr(b"a")], [])),
        txn_commands.Prepare(b"t", 5, [], [], [], [commands.incr(b"a")], None, False),
    ],
)
def test_the_level_of_a_write_is_set_by_its_ops_and_options_wherever_they_are_in_it(
    coming: Features, op: commands.Op
) -> None:
    with pytest.raises(Unsupported):
        coming.check_command(commands.encode(None, [commands.put(b"b", b""), op]))
    coming.check_command(commands.encode(None, [commands.put(b"b", b"", prev=True)]))


def test_the_level_of_a_read_is_set_by_its_name(coming: Features) -> None:
    coming.check_query("get")
    with pytest.raises(Unsupported):
        coming.check_query("scan")
