"""The op that holds the effects of Redis commands, and the expiry of a collection."""

import pytest

from kvstore.errors import InvalidArgument
from kvstore.ports.redis.engine import layout
from kvstore.store import commands
from kvstore.store.redis import space
from kvstore.store.redis.ops import WRITE, Write, WriteResult, WriteShrink
from kvstore.store.request_identity import RequestIdentity
from kvstore.store.results import OK, SESSION_UNKNOWN
from kvstore.store.txn.ops import Prepare
from tests.support.packed_queries import ask_packed

FIRST, SECOND = RequestIdentity(b"s", 0), RequestIdentity(b"s", 1, acked_below=1)
KEY = space.prefix_of(3) + layout.key_of(b"name")
HEADER = bytes([layout.Kind.HASH]) + b"12345678 and more"


def is_void(tablet, writes, guards=None, replies=(), term=1):
    return WriteResult(*tablet.run(Write(term, 0, guards or {}, writes, list(replies)))[0]).is_void


def test_all_writes_have_one_revision_and_keep_their_history(tablet):
    tablet.put(b"a", b"old")
    tablet.put(b"b", b"old")
    assert not is_void(tablet, {b"a": (b"new", 9_000), b"b": None, b"absent": None}, {b"a": 1, b"c": 0})
    assert (tablet.machine.revision, tablet.machine.next_deadline_ms) == (3, 9_000)
    assert [tablet.value(key, at) for at in (2, 3) for key in (b"a", b"b")] == [b"old", b"old", b"new", None]


@pytest.mark.parametrize(
    "how", [{"term": 2}, {"guards": {b"a": 0}}, {"guards": {b"a": 2}}, {"guards": {b"c": 1}}]
)
def test_it_is_void_in_another_term_or_if_a_guard_fails(tablet, how):
    tablet.put(b"a", b"old")
    assert is_void(tablet, {b"b": (b"", None)}, replies=[(FIRST, b"reply")], **how)
    assert (tablet.value(b"b"), tablet.machine.first_result(FIRST)) == (None, None)


def test_a_key_that_came_and_went_is_in_the_history(tablet):
    for record in ((b"old", None), None, None, (b"new", None)):
        is_void(tablet, {KEY: record})
    assert [tablet.value(KEY, at) for at in range(5)] == [None, b"old", None, None, b"new"]
    assert [row[:2] for row in ask_packed(tablet.machine, ["changes", 2, {}])[0]] == [[2, 1], [3, 1], [4, 0]]


def test_it_is_void_if_a_transaction_holds_one_of_its_keys(tablet):
    prepare = Prepare(
        b"id", 6_000, [[0, 6_000]], [], [commands.put(b"a", b"")], [], identity=None, waits=False
    )
    tablet.run(prepare)
    assert is_void(tablet, {b"a": None})
    assert is_void(tablet, {b"b": None}, {b"a": 0})
    assert not is_void(tablet, {b"b": (b"", None)})


def test_replies_are_stored_whole_and_their_identity_is_used_once(tablet):
    large = bytes(100_000)
    assert not is_void(tablet, {}, replies=[(FIRST, large)])
    assert tablet.machine.first_result(FIRST) == [OK, large]
    assert is_void(tablet, {b"a": (b"", None)}, replies=[(FIRST, b"again")])
    assert not is_void(tablet, {}, replies=[(SECOND, b"next")])
    assert tablet.machine.first_result(FIRST) == [SESSION_UNKNOWN]
    assert is_void(tablet, {}, replies=[(FIRST, b"again")])


@pytest.mark.parametrize(
    "fields",
    [
        [{}, {b"": None}, []],
        [{}, {"text": None}, []],
        [{}, {b"a": ["text", None]}, []],
        [{}, {b"a": [b"", -1]}, []],
        [{}, {b"a": [b"", 1 << 63]}, []],
        [{}, {b"a": [b""]}, []],
        [{b"a": None}, {}, []],
        [{}, {}, [[[b"", 0], b""]]],
        [{}, {}, [[[b"s", 0], None]]],
        [{}, {}, [[[b"s", 0, 0, 0, None, None, b"", "more"], b""]]],
        [{}, {}, [[[b"s", 0], b""], [[b"s", 0], b""]]],
    ],
)
def test_an_op_that_could_halt_a_replica_is_refused(fields):
    with pytest.raises(InvalidArgument):
        commands.check(commands.encode(None, [[WRITE, 1, 0, *fields]]))


def test_only_the_twin_runs_on_a_full_disk():
    grows = [commands.grows(commands.encode(None, [op(1, 0, {}, {}, [])])) for op in (Write, WriteShrink)]
    assert grows == [True, False]


@pytest.mark.parametrize(
    ("key", "value", "is_dropped"),
    [
        (KEY, HEADER, True),
        (KEY, b"\0a string of some length", False),
        (KEY, b"", False),
        (space.prefix_of(3) + b"x", HEADER, False),
        (b"_redis/key of a user", HEADER, False),
    ],
)
def test_only_an_expired_collection_is_left_to_the_sweep(tablet, key, value, is_dropped):
    is_void(tablet, {key: (value, tablet.clock_ms)})
    tablet.run(commands.expire(1, 10))
    assert tablet.machine.key_count == is_dropped
    assert tablet.value(space.prefix_of(3) + b"g12345678") == (b"" if is_dropped else None)


def test_the_store_knows_the_layout_of_the_commands():
    assert (space.KEYS, space.DROPPED) == (layout.KEYS, layout.DROPPED)
    assert space.MEMBERS == (layout.MEMBERS, layout.ORDER)
    for kind in layout.Kind:
        value = bytes([kind]) + HEADER[1:]
        dropped = layout.dropped_key(value)
        assert space.dropped_key(KEY, value) == (dropped and space.prefix_of(3) + dropped)
