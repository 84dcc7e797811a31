"""The records of Redis' databases can be neither read nor written over HTTP."""

import pytest

from kvstore.store import commands
from tests.support.api_node import ApiNode

STORED = "_redis/{db0}/k"
PATH = "/v1/kv/_redis/%7Bdb0%7D/k"


def write_record(node):
    key = STORED.encode()
    node.router.write(node.router.shard_of(key), commands.encode(None, [commands.put(key, b"1")]), False, 1e9)


@pytest.fixture
def node():
    node = ApiNode()
    write_record(node)
    node.put("A")
    node.put("z")
    return node


def listed(node, query=""):
    keys = [item["key"] for item in node.ask("GET", f"/v1/kv?{query}").content["items"]]
    assert node.ask("GET", f"/v1/kv?{query}&count_only=1").content["count"] == len(keys)
    return keys


def test_ranges_and_watches_leave_them_out(node):
    assert listed(node) == ["A", "z"]
    assert listed(node, "prefix=_redis") == []
    assert listed(node, "start=_redis/") == ["z"]
    watch = node.ask("GET", "/v1/watch?prefix=")
    write_record(node)
    node.put("z")
    node.runtime.run(0.5)
    assert [line["key"] for line in watch.lines if "key" in line] == ["z"]


def test_asking_for_them_is_refused(node):
    replies = [
        node.ask("GET", PATH),
        node.ask("GET", f"{PATH}?wait=1s", if_none_match='"1"'),
        node.ask("PUT", PATH),
        node.ask("GET", "/v1/kv?prefix=_redis/{db0}/"),
        node.ask("GET", "/v1/watch?prefix=_redis/{db0}/"),
        node.ask("GET", f"/v1/watch?key={STORED}"),
        node.ask_json("POST", "/v1/batch", {"ops": [{"op": "get", "key": STORED}]}),
        node.ask_json("POST", "/v1/txn", {"then": [{"op": "get", "key": STORED}]}),
        node.ask_json("POST", "/v1/txn", {"if": [{"key": STORED, "revision": {"eq": 0}}]}),
    ]
    assert [(reply.status, reply.content.get("reserved")) for reply in replies] == [(400, "_redis/")] * 9
