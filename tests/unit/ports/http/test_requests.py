"""POST /v1/requests: each inner request is answered separately, as soon as possible."""

import gc
import json
import sys
from typing import Any

import msgpack
import pytest

from kvstore.errors import NoLeader
from kvstore.ports.http.requests import _Answers
from kvstore.types import NodeId
from tests.support.api_node import ApiNode, ListStream, Reply


@pytest.fixture
def node() -> ApiNode:
    return ApiNode()


def request(method: str, target: str, body: bytes = b"", **headers: str) -> dict[str, Any]:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return {"method": method, "target": target, "headers": named, "body": body}


def ask(node: ApiNode, *requests: dict[str, Any]) -> Reply:
    body = msgpack.packb({"requests": requests})
    return node.ask("POST", "/v1/requests", body, Content_Type="application/msgpack")


def answers(reply: Reply) -> dict[int, tuple[int, bytes, bytes]]:
    """Status, header lines and body for each request number, in order of arrival."""
    assert reply.status == 200, reply.response
    unpacker = msgpack.Unpacker()
    for piece in [reply.body] if reply.stream is None else reply.stream.pieces:
        unpacker.feed(piece)
    return {number: (status, head, body) for number, status, head, body in unpacker}


def keys_of_shards(node: ApiNode) -> list[str]:
    found: dict[int, str] = {}
    for number in range(100):
        found.setdefault(node.router.shard_of(b"k%d" % number), f"k{number}")
    return list(found.values())


def test_each_request_is_answered_as_if_it_had_come_alone(node: ApiNode) -> None:
    batch = msgpack.packb({"ops": [{"op": "put", "key": "b", "value": "2"}]})
    packed = {"Content_Type": "application/msgpack", "Accept": "application/msgpack"}
    reply = ask(
        node,
        request("PUT", "/v1/kv/a", b"1"),
        request("GET", "/v1/kv/absent"),
        request("POST", "/v1/batch", batch, **packed),
        request("GET", "/v1/kv/a"),
        request("HEAD", "/v1/kv/a"),
        request("POST", "/v1/kv/n?op=incr", b'{"by":5}', Content_Type="application/json"),
    )
    found = answers(reply)
    assert [found[number][0] for number in range(6)] == [201, 404, 200, 200, 200, 200]
    assert msgpack.unpackb(found[2][2])["results"][0]["status"] == 201
    assert (found[3][2], found[4][2]) == (b"1", b"")
    assert b"KV-Revision: 1\r\n" in found[3][1]
    assert reply.stream is None, "what is known at once is one write"


def test_an_answer_waits_for_no_other(node: ApiNode) -> None:
    node.router.held = []
    reply = ask(node, *(request("PUT", f"/v1/kv/{key}", b"v") for key in keys_of_shards(node)))
    assert not reply.is_there
    held, node.router.held = node.router.held, None
    held[2]()
    node.runtime.turn()
    assert list(answers(reply)) == [2]
    assert reply.stream is not None
    assert not reply.stream.is_ended
    for number in (3, 0, 1):
        held[number]()
    assert list(answers(reply)) == [2, 3, 0, 1]
    assert len(reply.stream.pieces) == 2
    assert reply.stream.is_ended


def test_writes_keep_their_identities(node: ApiNode) -> None:
    write = request("POST", "/v1/kv/n?op=incr", KV_Session="s", KV_Sequence="1")
    other = request("POST", "/v1/kv/n?op=incr", KV_Session="s", KV_Sequence="2")
    found = answers(ask(node, write, other, write))
    assert [b"Idempotency-Replayed" in found[number][1] for number in range(3)] == [False, False, True]
    assert found[0][2] == found[2][2] != found[1][2]


def test_one_shard_that_is_elsewhere_or_fails_is_not_the_others_fault(node: ApiNode) -> None:
    here, elsewhere, failing, _ = keys_of_shards(node)
    node.view.leaders[node.router.shard_of(elsewhere.encode())] = NodeId("n2")
    node.router.fail[node.router.shard_of(failing.encode())] = NoLeader("nobody leads")
    found = answers(
        ask(node, *(request("PUT", f"/v1/kv/{key}", KV_Epoch="1") for key in (here, elsewhere, failing)))
    )
    assert [found[number][0] for number in range(3)] == [201, 421, 503]
    assert b'"leader":"n2"' in found[1][2]


def test_a_fault_in_one_handler_is_not_the_others(node: ApiNode, monkeypatch: pytest.MonkeyPatch) -> None:
    read = node.router.read_then

    def broken(shard: Any, query: Any, *more: Any) -> None:
        if query.key == b"bad":
            raise ZeroDivisionError
        read(shard, query, *more)

    monkeypatch.setattr(node.router, "read_then", broken)
    found = answers(ask(node, request("GET", "/v1/kv/bad"), request("GET", "/v1/kv/good")))
    assert [found[0][0], found[1][0]] == [500, 404]


def test_what_waits_is_let_go_when_the_caller_has_gone(node: ApiNode) -> None:
    body = msgpack.packb({"requests": [request("GET", "/v1/kv/a?wait=30s", If_None_Match='"0"')]})
    outer = node.request("POST", "/v1/requests", Reply(), body, Content_Type="application/msgpack")
    node.api.handle(outer)
    assert len(node.router.waiting) == 1
    assert outer.on_gone is not None
    outer.on_gone()
    assert node.router.waiting == []


@pytest.mark.parametrize(
    ("asked", "status", "message"),
    [
        ([], 400, "requests"),
        ([request("GET", "/v1/watch")], 400, "/v1/kv/ or /v1/batch or /v1/txn or /v1/caches/"),
        ([request("POST", "/v1/requests")], 400, "$.requests[0].target"),
        ([request("GET", "/v1/kv/a"), request("GET", "/v1/kv")], 400, "$.requests[1].target"),
        ([request("PUT", "/v1/kv/a", Content_Type="a/b\r\nSet-Cookie: c")], 400, "control characters"),
        ([{"method": "GET"}], 400, "target"),
        ([request("GET", "/v1/kv/a") | {"more": 1}], 400, "more"),
        ([request("GET", "/v1/kv/a")] * 10_001, 413, "batch_ops_max"),
    ],
)
def test_what_cannot_be_understood_is_refused_as_a_whole(
    node: ApiNode, asked: list[Any], status: int, message: str
) -> None:
    reply = ask(node, *asked)
    assert reply.status == status
    assert message in reply.content["detail"]
    assert node.router.calls == []


def test_json_is_refused(node: ApiNode) -> None:
    reply = node.ask_json("POST", "/v1/requests", {"requests": []})
    assert reply.status == 415


def test_an_answered_request_lets_go_of_its_body_without_the_garbage_collector() -> None:
    node, reply = ApiNode(), Reply()
    inner = {"method": "PUT", "target": "/v1/kv/a", "headers": {}, "body": b"1"}
    body = msgpack.packb({"requests": [inner]})
    holders = sys.getrefcount(body)
    request = node.request("POST", "/v1/requests", reply, **{"Content-Type": "application/msgpack"})
    request.body = body
    node.api.handle(request)
    assert reply.status == 200
    del request, reply
    assert sys.getrefcount(body) == holders


def test_no_more_requests_are_started_while_the_answer_is_not_read(
    node: ApiNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ListStream, "write", lambda stream, piece: bool(stream.pieces.append(piece)))
    node.put("large", "x" * 100_000)
    reply = ask(node, *[request("GET", "/v1/kv/large")] * 50, request("PUT", "/v1/kv/last"))
    node.runtime.run(1.0)
    assert node.value("last") is None
    assert 0 < node.api.service.backend.answers.held_bytes < 3 << 20
    while not reply.stream.is_ended:
        reply.stream.waiting()
    assert [status for status, _, _ in answers(reply).values()] == [*[200] * 50, 201]
    assert node.api.service.backend.answers.held_bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["batch", "txn", "prev"])
def test_answers_that_wait_are_not_held_as_json(
    node: ApiNode, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In JSON these values are six times as long."""
    value, keys = "\1" * (3 << 17), [f"{{a}}{number}" for number in range(8)]
    for key in keys:
        node.put(key, value)
    gets = [{"op": "get", "key": key} for key in keys]
    asked = {
        "batch": [request("POST", "/v1/batch", json.dumps({"ops": gets}).encode())],
        "txn": [request("POST", "/v1/txn", json.dumps({"then": gets}).encode())],
        "prev": [request("DELETE", f"/v1/kv/{key}?prev=1") for key in keys],
    }[kind]
    sent = []
    monkeypatch.setattr(ListStream, "write", lambda stream, piece: bool(stream.pieces.append(piece)))
    answer = _Answers.answer
    monkeypatch.setattr(_Answers, "answer", lambda *given: (sent.append(given[2].body), answer(*given)))
    reply = ask(node, *asked)
    node.runtime.run(1.0)
    while not reply.stream.is_ended:
        reply.stream.waiting()
        node.runtime.run(0.01)
    assert sent == [b""] * len(asked)
    bodies = [json.loads(body) for _, _, body in answers(reply).values()]
    items = [body["prev"] for body in bodies] if kind == "prev" else bodies[0]["results"]
    assert [item["value"] for item in items] == [value] * len(keys)
    assert node.api.service.backend.answers.held_bytes == 0


@pytest.mark.parametrize(
    ("path", "content"),
    [
        ("/v1/txn", {"unknown": 1}),
        ("/v1/txn", {"then": [{"op": "put", "key": "k", "value": "", "lease": "none"}]}),
        ("/v1/batch", {"ops": [{"op": "put", "key": "k" * 5000, "value": ""}]}),
        ("/v1/caches/none", {"ops": [{"op": "get", "key": "k"}]}),
    ],
)
def test_a_refused_request_lets_go_of_its_body_too(node: ApiNode, path: str, content: Any) -> None:
    body = json.dumps(content).encode()
    holders = sys.getrefcount(body)
    gc.disable()
    try:
        assert b"code" in node.ask("POST", path, body).body
        node.runtime.run(1.0)
        assert sys.getrefcount(body) == holders
    finally:
        gc.enable()


@pytest.mark.parametrize(
    "large",
    [
        request("PUT", "/v1/kv/a?" + "&" * 40_000),
        request("PUT", "/v1/kv/a", Accept="," * 40_000),
        request("PUT", "/v1/kv/a", **{f"X-{number}": "" for number in range(8000)}),
    ],
    ids=["target", "value", "names"],
)
def test_a_request_whose_head_is_too_large_fails_alone(node: ApiNode, large: dict[str, Any]) -> None:
    found = answers(ask(node, large, request("PUT", "/v1/kv/b", bytes(40_000), X_Note="x" * 30_000)))
    assert (found[0][0], json.loads(found[0][2])["limit"]) == (431, "header_bytes_max")
    assert (found[1][0], node.value("a")) == (201, None)
