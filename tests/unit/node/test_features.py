"""Every message and record has a feature level, and a node uses none above the cluster's level."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, get_args

import pytest

from kvstore.core.raft.messages import Message
from kvstore.core.wal import Record
from kvstore.core.wire.peer import PeerMessage
from kvstore.errors import Unsupported
from kvstore.node import features
from kvstore.node.features import LEVELS, NODE_PREFIX, SUPPORTED, Features
from kvstore.store import commands, queries
from kvstore.store.kv.ops import PutOptions, RangeOptions
from kvstore.store.ops import OPS
from kvstore.store.txn import ops as txn_commands


def rows(part: str) -> list[Any]:
    return [row for level in LEVELS for row in getattr(level, part)]


@pytest.mark.parametrize(
    ("part", "known"),
    [
        ("messages", (*get_args(PeerMessage), *get_args(Message))),
        ("ops", (*OPS, txn_commands.GET, *PutOptions.__annotations__, *RangeOptions.__annotations__)),
        ("queries", queries.QUERIES),
        ("records", get_args(Record)),
    ],
)
def test_whatever_is_sent_or_written_stands_once_in_the_table(part: str, known: Iterable[Any]) -> None:
    """A new message or record needs a new level, because released versions do not know it."""
    assert sorted(map(str, rows(part))) == sorted(map(str, known))


def test_everything_of_this_release_may_be_used_at_its_own_level() -> None:
    mine = Features()
    mine.rise(SUPPORTED)
    assert [mine.barred_messages, mine.barred_ops, mine.barred_queries, mine.barred_records] == [
        frozenset()
    ] * 4
    assert mine.barred_meta_keys == ()


def test_the_level_rises_to_what_the_release_supports_and_never_falls() -> None:
    levels = []
    mine = Features(1)
    mine.on_rise.append(lambda: levels.append(mine.level))
    for level in (0, 2, 1, 0, 1):
        mine.rise(level)
    assert (mine.level, levels) == (1, [1])


def test_no_node_has_a_record_in_the_meta_shard_below_level_1() -> None:
    record = commands.encode(None, [commands.put(NODE_PREFIX + b"n1", b"{}")])
    other = commands.encode(None, [commands.put(b"level", b"1"), commands.expire(1, 1)])
    mine = Features()
    with pytest.raises(Unsupported, match="run `kvctl cluster upgrade`"):
        mine.check_command(record, is_meta=True)
    mine.check_command(record)
    mine.check_command(other, is_meta=True)
    mine.rise(1)
    mine.check_command(record, is_meta=True)


@pytest.fixture
def coming(monkeypatch: pytest.MonkeyPatch) -> Features:
    """Simulates a level that has neither increments nor TTLs yet."""
    later = features.Level("9.9", ops=(commands.INCR, "ttl_ms"), queries=("scan",))
    monkeypatch.setattr(features, "LEVELS", (LEVELS[0], later))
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
