"""Behaviour common to the routes of policies, experiments and caches: complete lists, and size limits."""

import json
from functools import partial

import msgpack
import pytest

from kvstore.base.config import Limits
from kvstore.errors import NoLeader
from kvstore.store import commands
from kvstore.store.kv import queries
from tests.support.api_node import ApiNode

KINDS = {
    "policies": ("/v1/limits/policies", "_limits/", {"by": "user", "rate": "1/s"}),
    "experiments": ("/v1/experiments", "_experiments/", {"variants": {"a": 1}}),
    "caches": ("/v1/caches", "_caches/", {"capacity": "1KiB"}),
}


def store(node, key, text):
    """Store documents directly, as if an earlier run of the node had written them."""
    command = commands.encode(None, [commands.put(key.encode(), text.encode())])
    node.router.write(node.router.shard_of(key.encode()), command, False, 1)


def with_value(value):
    return {"variants": {"a": {"weight": 1, "value": value}}}


@pytest.mark.parametrize("kinds", KINDS)
def test_a_list_has_all_pages(kinds, monkeypatch):
    monkeypatch.setattr(queries, "BYTES_MAX", 50)
    route, _, document = KINDS[kinds]
    node, names = ApiNode(shard_count=2), [f"d{number:02}" for number in range(20)]
    for name in names:
        assert node.ask_json("PUT", f"{route}/{name}", document).status == 200
    listed = node.ask("GET", route).content
    assert list(listed[kinds]) == names
    assert node.ask("GET", route, accept="application/msgpack").content == listed


@pytest.mark.parametrize("kinds", ["policies", "experiments"])
def test_a_browser_can_ask_whether_its_copy_is_current(kinds):
    route, _, document = KINDS[kinds]
    node = ApiNode()
    tag = node.ask_json("PUT", f"{route}/d", document).headers["ETag"]
    assert node.ask("GET", f"{route}/d", if_none_match=tag).status == 304
    assert node.ask("GET", f"{route}/d", if_none_match='"0"').status == 200


@pytest.mark.slow
@pytest.mark.parametrize(("accept", "decode"), [("json", json.loads), ("msgpack", msgpack.unpackb)])
def test_a_long_list_is_sent_in_pieces(accept, decode):
    node = ApiNode()
    for number in range(5):
        node.ask_json("PUT", f"/v1/experiments/e{number}", with_value("x" * 900_000))
    stream = node.ask("GET", "/v1/experiments", accept=f"application/{accept}").stream
    assert stream is not None
    assert stream.is_ended
    assert max(map(len, stream.pieces)) < 2 << 20
    assert len(decode(b"".join(stream.pieces))["experiments"]) == 5


@pytest.mark.slow
def test_the_most_policies_is_kept_by_a_node_that_has_evaluated_no_check():
    node, (route, prefix, document) = ApiNode(), KINDS["policies"]
    for number in range(1000):
        store(node, f"{prefix}p{number}", json.dumps(document))
    assert node.problem(node.ask_json("PUT", f"{route}/more", document), 413, "too-large")["max"] == 1000
    assert node.ask_json("PUT", f"{route}/p7", document).status == 200


@pytest.mark.parametrize("kinds", KINDS)
def test_writes_at_the_same_time_do_not_all_take_the_last_place(kinds):
    route, _, document = KINDS[kinds]
    node = ApiNode(limits=Limits(**{f"{kinds}_max": 2}))
    node.ask_json("PUT", f"{route}/a", document)
    node.router.held = held = []
    second, third = (node.ask_json("PUT", f"{route}/{name}", document) for name in "bc")
    node.router.held = None
    for go in held:
        go()
    node.runtime.turn()
    assert second.status == 200
    assert node.problem(third, 413, "too-large")["limit"] == f"{kinds}_max"


def test_a_failed_shard_does_not_keep_policies_of_others_from_being_written():
    node, (route, _, document) = ApiNode(), KINDS["policies"]
    node.ask_json("PUT", f"{route}/a", document)
    for shard in set(node.router.shards()) - {node.router.shard_of(b"_limits/b")}:
        node.router.fail[shard] = NoLeader("nobody leads")
    node.runtime.run(20.0)
    assert node.ask_json("PUT", f"{route}/b", document).status == 200


def test_above_the_bound_on_bytes_documents_may_only_shrink():
    node = ApiNode(limits=Limits(documents_bytes_max=1000))
    store(node, "_experiments/a", json.dumps(with_value("x" * 3000)))
    refused = node.ask_json("PUT", "/v1/experiments/b", with_value(1))
    assert node.problem(refused, 413, "too-large")["limit"] == "documents_bytes_max"
    assert node.ask_json("PUT", "/v1/experiments/a", with_value("x" * 2000)).status == 200


@pytest.mark.parametrize(("depth", "status"), [(125, 200), (126, 400), (500, 400)])
def test_a_deep_value_is_refused(depth, status):
    body = json.dumps(with_value("@")).replace('"@"', "[" * depth + "]" * depth).encode()
    assert ApiNode().ask("PUT", "/v1/experiments/e", body, content_type="application/json").status == status


@pytest.mark.parametrize("depth", [500, 5000])
def test_a_deep_value_that_is_stored_hides_no_other_document(depth):
    node = ApiNode()
    store(node, "_experiments/deep", json.dumps(with_value("@")).replace('"@"', "[" * depth + "]" * depth))
    node.ask_json("PUT", "/v1/experiments/plain", with_value("[" * 1000))
    listed = node.ask("GET", "/v1/experiments").content["experiments"]
    assert listed["deep"] == {"error": "this document cannot be shown: it is nested too deeply"}
    assert listed["plain"]["variants"] == with_value("[" * 1000)["variants"]


def test_a_value_that_json_cannot_hold_is_refused():
    node = ApiNode()
    reply = node.ask_msgpack("PUT", "/v1/experiments/e", with_value(msgpack.ExtType(5, b"x")))
    assert "JSON cannot hold" in node.problem(reply, 400, "invalid-argument")["detail"]


def test_a_mistake_in_json_is_named_with_its_line():
    node, body = ApiNode(), b'{\n "by": "user",\n "rate": "1/s",}\n'
    reply = node.ask("PUT", "/v1/limits/policies/p", body, content_type="application/json")
    assert node.problem(reply, 400, "invalid-argument")["detail"].endswith("in line 3")


@pytest.mark.parametrize("kinds", KINDS)
def test_writes_honour_conditions(kinds):
    node, (route, _, document) = ApiNode(), KINDS[kinds]
    put = partial(node.ask_json, "PUT", f"{route}/a", document)
    delete = partial(node.ask, "DELETE", f"{route}/a")

    def refused_at(answer):
        revision = node.problem(answer, 412, "precondition-failed")["current_revision"]
        return f'"{revision}"'

    assert refused_at(put(if_match="*")) == '"0"'
    first = put(if_none_match="*").headers["etag"]
    assert refused_at(put(if_none_match="*")) == first
    second = put(if_match=first).headers["etag"]
    assert refused_at(put(if_match=first)) == refused_at(delete(if_match=first)) == second
    assert node.ask("GET", f"{route}/a").headers["etag"] == second
    for answer in (put(if_match=f"W/{second}"), put(if_none_match=second), delete(if_none_match="*")):
        node.problem(answer, 400, "invalid-argument")
    assert delete(if_match=second).content["deleted"] == 1
