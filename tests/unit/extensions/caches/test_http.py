"""The routes of caches, over in-memory pools behind a router that answers at once."""

from typing import Any

import pytest

from kvstore.errors import NoLeader
from kvstore.extensions.caches.pools import ENTRY_BYTES
from kvstore.store import commands
from kvstore.types import Term
from tests.support.api_node import ApiNode, Reply

PAGES = {"capacity": "64KiB", "policy": "sieve", "ttl": "10m"}
HOME = "/v1/caches/pages//home"


@pytest.fixture
def node() -> ApiNode:
    node = ApiNode()
    assert node.ask_json("PUT", "/v1/caches/pages", PAGES).status == 200
    return node


def put(node: ApiNode, value: str = "html", target: str = HOME, **more: str) -> Reply:
    return node.ask("PUT", target, value.encode(), **more)


def lose_leaders(node: ApiNode) -> None:
    node.router.terms = {shard: Term(term + 1) for shard, term in node.router.terms.items()}


def test_caches_are_documents(node: ApiNode) -> None:
    shown = node.ask("GET", "/v1/caches/pages")
    counts = dict.fromkeys(("entries", "bytes", "hits", "misses", "evictions"), 0)
    assert shown.content == PAGES | counts
    assert node.ask("GET", "/v1/caches").content == {"caches": {"pages": PAGES}}
    assert node.ask_json("PUT", "/v1/caches/b%61re", {"capacity": 2048}).content == {
        "capacity": "2KiB",
        "policy": "lru",
    }
    assert "/v1/caches" in node.problem(node.put("_caches/x"), 400, "invalid-argument")["detail"]
    assert node.ask("DELETE", "/v1/caches/pages").content["deleted"] == 1
    node.problem(node.ask("GET", "/v1/caches/pages"), 404, "not-found")
    node.problem(put(node), 404, "not-found")


@pytest.mark.parametrize(
    ("document", "named"),
    [
        ({}, "capacity must be bytes, or a size like"),
        ({"capacity": "64MB"}, "got '64MB'"),
        ({"capacity": True}, "got True"),
        ({"capacity": 10}, "at least 1KiB"),
        (
            {"capacity": "1GiB"},
            "268435456 bytes on each node (limits.cache_bytes_max), of which 268369920",
        ),
        ({"capacity": "1MiB", "policy": "best"}, "policy must be one of fifo, lfu, lru, sieve, got 'best'"),
        ({"capacity": "1MiB", "ttl": "soon"}, "ttl must be a duration"),
        ({"capacity": "1MiB", "ttl": [1]}, "ttl must be a duration"),
        ({"capacity": "1MiB", "size": 1}, "size is unknown; known: capacity, policy, ttl"),
        ([], "the cache must be fields like capacity"),
    ],
)
def test_a_bad_document_names_what_is_wrong(node: ApiNode, document: Any, named: str) -> None:
    refused = node.problem(node.ask_json("PUT", "/v1/caches/other", document), 400, "invalid-argument")
    assert named in refused["detail"]


def test_a_cache_that_another_node_made_a_moment_ago_is_looked_up(node: ApiNode) -> None:
    put(node)
    key = b"_caches/new"
    op = commands.put(key, b'{"capacity":"1KiB"}')
    node.router._apply(node.router.shard_of(key), commands.encode(None, [op]))
    pools = node.api.service.extensions[b"_caches/"].pools
    pools.copy.stored.pop(b"new", None)
    pools.by_name.pop("new", None)
    assert put(node, target="/v1/caches/new/k", value="").status == 200


def test_entries_are_raw_bodies_with_their_type(node: ApiNode) -> None:
    written = put(node, content_type="text/html")
    assert (written.status, written.content) == (200, {"kept": True})
    shown = node.ask("GET", HOME)
    assert (shown.status, shown.body, shown.headers["Content-Type"]) == (200, b"html", "text/html")
    assert "sandbox" in shown.headers["Content-Security-Policy"]
    assert shown.headers["KV-Clock"] == written.headers["KV-Clock"]
    assert node.ask("HEAD", HOME).status == 200
    assert node.ask("GET", "/v1/caches/p%61ges/%2Fhome").body == b"html"
    assert node.ask("DELETE", HOME).content == {"deleted": 1}
    assert node.ask("DELETE", HOME).content == {"deleted": 0}
    missing = node.ask("GET", HOME)
    node.problem(missing, 404, "key-not-found")
    assert missing.headers["KV-Clock"] == written.headers["KV-Clock"]
    counted = node.ask("GET", "/v1/caches/pages").content
    assert (counted["hits"], counted["misses"], counted["entries"]) == (3, 1, 0)


def test_an_entry_ends_by_its_own_time_or_the_caches(node: ApiNode) -> None:
    node.ask_json("PUT", "/v1/caches/pages", PAGES | {"ttl": 3})
    put(node)
    put(node, target=HOME + "2?ttl=1s")
    node.runtime.run(2)
    assert (node.ask("GET", HOME).status, node.ask("GET", HOME + "2").status) == (200, 404)
    node.runtime.run(2)
    assert node.ask("GET", HOME).status == 404


def test_what_can_not_be_kept_is_refused(node: ApiNode) -> None:
    too_large = node.problem(put(node, "x" * 65_536), 413, "too-large")
    assert (too_large["limit"], too_large["max"]) == ("capacity", 65_536)
    assert too_large["size"] == 65_536 + len("/home") + ENTRY_BYTES
    node.problem(put(node, "x" * (1 << 21)), 413, "too-large")
    node.problem(put(node, if_match='"7"'), 400, "invalid-argument")
    node.problem(put(node, if_none_match='"7"'), 400, "invalid-argument")
    node.problem(put(node, target=HOME + "?ttl=never"), 400, "invalid-argument")
    node.problem(put(node, target=HOME + "?prev=1"), 400, "invalid-argument")
    node.problem(node.ask("GET", "/v1/caches/pages/"), 400, "invalid-argument")


def test_only_the_first_is_kept_if_the_caller_wants_that(node: ApiNode) -> None:
    assert put(node, if_none_match="*").status == 200
    node.problem(put(node, "other", if_none_match="*"), 412, "precondition-failed")
    assert node.ask("GET", HOME).body == b"html"


def test_a_late_copy_changes_nothing(node: ApiNode) -> None:
    date = put(node, "0").headers["KV-Clock"]
    identity = {"KV_Session": "s", "KV_Sequence": "1", "KV_Since": date}
    assert "Idempotency-Replayed" not in put(node, "old", **identity).headers
    put(node, "new")
    again = put(node, "old", **identity)
    assert (again.content, again.headers["Idempotency-Replayed"]) == ({"kept": False}, "true")
    assert node.ask("GET", HOME).body == b"new"
    lose_leaders(node)
    assert node.ask("GET", HOME).status == 404
    put(node, "newer")
    late = put(node, "old", **identity)
    assert node.problem(late, 504, "outcome-unknown")["reason"] == "session-unknown"
    assert node.ask("GET", HOME).body == b"newer"
    assert put(node, "anew", **identity | {"KV_Since": late.headers["KV-Clock"]}).status == 200


def test_a_batch_answers_each_operation(node: ApiNode) -> None:
    ops: list[dict[str, Any]] = [{"op": "put", "key": f"k{number}", "value": "v"} for number in range(8)]
    ops += [{"op": "get", "key": "k1"}, {"op": "get", "key": "none"}, {"op": "delete", "key": "k2"}]
    ops += [{"op": "put", "key": "large", "value": "x" * 65_536}]
    ops += [{"op": "put", "key": "k1", "value_b64": "/w==", "content_type": "image/png", "ttl": 5}]
    ops += [{"op": "get", "key": "k1"}, {"op": "put", "key": "k1", "value": "", "if_absent": True}]
    results = node.ask_json("POST", "/v1/caches/pages", {"ops": ops}).content["results"]
    assert results[:8] == [{"status": 200, "kept": True}] * 8
    assert results[8:11] == [
        {"status": 200, "value": "v"},
        {"status": 404},
        {"status": 200, "deleted": 1},
    ]
    assert (results[11]["status"], results[11]["limit"]) == (413, "capacity")
    assert results[12:14] == [
        {"status": 200, "kept": True},
        {"status": 200, "value_b64": "/w==", "content_type": "image/png"},
    ]
    assert (results[14]["status"], results[14]["code"]) == (412, "precondition-failed")
    packed = node.ask_msgpack("POST", "/v1/caches/pages", {"ops": [{"op": "get", "key": b"k1"}]})
    assert packed.content["results"] == [{"status": 200, "value": b"\xff", "content_type": "image/png"}]
    assert node.ask_json("POST", "/v1/caches/pages", {"ops": []}).content == {"results": []}


def test_a_shard_that_is_away_fails_only_its_own(node: ApiNode) -> None:
    away = node.router.shard_of(b"_cached/pages/k0")
    node.router.fail[away] = NoLeader("nobody leads")
    keys = [f"k{number}" for number in range(8)]
    ops = [{"op": "put", "key": key, "value": "v"} for key in keys]
    results = node.ask_json("POST", "/v1/caches/pages", {"ops": ops}).content["results"]
    shards = [node.router.shard_of(b"_cached/pages/" + key.encode()) for key in keys]
    expected = [503 if shard == away else 200 for shard in shards]
    assert [result["status"] for result in results] == expected
    assert {200, 503} == set(expected)


def test_metrics_report_each_cache(node: ApiNode) -> None:
    put(node)
    node.ask("GET", HOME)
    metrics_text = node.ask("GET", "/metrics").body.decode()
    assert 'kv_cache_entries{cache="pages"} 1.0' in metrics_text
    assert 'kv_cache_hits_total{cache="pages"} 1.0' in metrics_text


# ---- splits --------------------------------------------------------------------------------------


def test_a_split_loses_the_entries_and_the_answer_names_the_child(node: ApiNode) -> None:
    put(node)
    node.router.held = []
    reply = node.ask("GET", HOME)
    [get], node.router.held = node.router.held, None
    node.router.split(8, is_known=False)
    get()
    assert reply.status == 404
    assert int(reply.headers["KV-Shard"]) == node.router.shard_of(b"_cached/pages//home") >= 4
    put(node, "new")
    assert node.ask("GET", HOME).body == b"new"
    node.router.split(16, is_known=False)
    assert node.ask("GET", "/v1/caches/pages").content["hits"] == 1


def test_a_batch_that_meets_seals_keeps_the_order_of_each_key(node: ApiNode) -> None:
    keys = [f"k{number}" for number in range(20)]
    ops = [{"op": "put", "key": key, "value": key} for key in keys] + [
        {"op": "get", "key": key} for key in keys
    ]
    node.router.held = []
    reply = node.ask_json("POST", "/v1/caches/pages", {"ops": ops})
    held, node.router.held = node.router.held, None
    node.router.split(16, is_known=False)
    for call in held:
        call()
    assert [each.get("value") for each in reply.content["results"][len(keys) :]] == keys


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_put_that_the_parent_may_have_applied_is_not_called_refused(node: ApiNode, is_batch: bool) -> None:
    """A client sends a put again as a new one if it is refused with the reason `session-unknown`."""
    headers = {"kv_session": "ab" * 16, "kv_sequence": "1", "kv_since": put(node).headers["KV-Clock"]}
    node.router.splits_unanswered = 8
    if is_batch:
        ops = [{"op": "put", "key": "/home", "value": "v"}]
        [problem] = node.ask_json("POST", "/v1/caches/pages", {"ops": ops}, **headers).content["results"]
    else:
        problem = put(node, **headers).content
    assert (problem["code"], problem.get("reason")) == ("outcome-unknown", None)


@pytest.mark.parametrize("token", ["zz", "00"])
def test_a_malformed_fill_token_is_refused(node: ApiNode, token: str) -> None:
    reply = put(node, target=f"{HOME}?fill_token={token}")
    assert "expected the fill_token of a miss" in node.problem(reply, 400, "invalid-argument")["detail"]


def test_a_miss_has_a_fill_token_only_on_request(node: ApiNode) -> None:
    assert "fill_token" not in node.ask("GET", HOME).content
    assert node.ask("GET", HOME, headers={"KV-Fill": "1"}).content["fill_token"]
    node.problem(node.ask("GET", HOME, headers={"KV-Fill": "no"}), 400, "invalid-argument")
