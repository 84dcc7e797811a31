"""RangeStream, and counts that read no keys. `test_grpc.py` has the flow control of long answers."""

from itertools import product
from random import Random

import pytest

from kvstore.ports.etcd.api.messages import pb
from kvstore.store import commands
from kvstore.store.etcd import apply, pages, queries, tree
from kvstore.store.etcd.restore import EtcdRestore, EtcdRow
from kvstore.store.etcd.space import PREFIX
from kvstore.store.restore.ops import BeginRestore, EndRestore
from tests.support.etcd_calls import EtcdNode, LocalCall, secured_etcd
from tests.support.users import add_user, token_of

ALL = {"key": b"k", "range_end": b"l"}


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(pages, "PAGE_COST_MAX", 10)


def fill(node, token=None):
    node.call(
        "Txn", success=[{"request_put": {"key": b"k%02d" % n, "value": b"v"}} for n in range(50)], token=token
    )
    return node


def test_the_messages_of_a_stream_add_up_to_the_answer_of_a_range():
    node = fill(EtcdNode())
    node.call("DeleteRange", key=b"k10", range_end=b"k20")
    ranges = (ALL, {"key": b"k01"}, {"key": b"none"})
    options = ({}, {"keys_only": True}, {"count_only": True}, {"revision": 2})
    for where, option, limit in product(ranges, options, (0, 1, 10, 11, 39, 40, 50)):
        stream, whole = node.open("RangeStream", **where, **option, limit=limit), pb.RangeResponse()
        assert (stream.is_ended, stream.failure) == (True, None)
        for each in stream.messages:
            assert not whole.HasField("header")
            whole.MergeFrom(each.range_response)
        assert whole == node.call("Range", **where, **option, limit=limit)
        assert whole.count in (0, 1, 50 if "revision" in option else 40)


@pytest.mark.parametrize(
    ("fields", "code", "text"),
    [
        ({"sort_order": tree.DESCENDING}, 12, "custom sort orders"),
        ({"min_mod_revision": 1}, 12, "revision filters"),
        ({"revision": 9}, 11, "future revision"),
        ({"revision": 1}, 11, "compacted"),
        ({"key": b""}, 3, "key is not provided"),
    ],
)
def test_a_stream_is_refused_as_in_etcd(fields, code, text):
    node = fill(EtcdNode())
    node.call("Compact", revision=2)
    failure = node.open("RangeStream", **ALL | fields).failure
    assert (failure.code, text in failure.text) == (code, True)


def test_a_stream_ends_when_its_grant_is_removed():
    node = fill(secured_etcd(reader=["etcd-read k"]), token_of("root"))
    assert node.open("RangeStream", key=b"a", token=token_of("reader")).failure.code == 7
    stream = LocalCall(node.port, "RangeStream", pb.RangeRequest(**ALL), token=token_of("reader"))
    stream.is_backed_up = True
    node.runtime.turn()
    add_user(node, "reader", "etcd-read other", by="root")
    stream.drain()
    node.runtime.turn()
    assert (stream.failure.code, len(stream.messages)) == (7, 1)


def test_a_range_that_was_counted_before_is_counted_without_reading_its_keys(monkeypatch):
    monkeypatch.setattr(apply, "PART_CHANGES", 2)
    monkeypatch.setattr(queries, "GROWTH_WORK", 2)
    node, rng = fill(EtcdNode()), Random(1)
    present = {each.key for each in node.call("Range", **ALL).kvs}
    monkeypatch.delattr(queries.EtcdPage, "answer")
    for _ in range(30):
        for _ in range(rng.randrange(8)):
            key = b"%c%02d" % (rng.choice(b"jkkkl"), rng.randrange(99))
            if rng.random() < 0.9:
                node.call("Put", key=key)
                present.add(key)
            else:
                end = key[:2] + b"9"
                node.call("DeleteRange", key=key, range_end=end)
                present = {each for each in present if not key <= each < end}
        option = rng.choice([{"count_only": True}, {"limit": 2}])
        assert node.call("Range", **ALL, **option).count == sum(each[:1] == b"k" for each in present)


def test_a_count_is_not_remembered_through_a_restore_that_keeps_the_revision():
    node = fill(EtcdNode(shard_count=1))
    assert node.call("Range", **ALL).count == 50
    node.call("DeleteRange", **ALL)
    assert node.open("RangeStream", **ALL, count_only=True).result().range_response.count == 0
    rows = [EtcdRow(PREFIX + b"k%02d" % number, b"", None, 1, 1, 1) for number in range(40)]
    for op in (BeginRestore(b"id", 2), EtcdRestore(b"id", rows), EndRestore(b"id", True)):
        node.router.write_then(0, commands.encode(None, [op]), True, 99, lambda *_: None)
    assert node.call("Range", **ALL, limit=1).count == 40
