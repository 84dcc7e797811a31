"""etcd's API as JSON, and the parts of a call that both encodings share."""

import gc
import json
import logging
import weakref
from base64 import b64encode
from random import Random

import pytest

from kvstore import errors
from kvstore.base.config.settings import EtcdSettings
from kvstore.node.health import Check
from kvstore.ports.etcd import dispatch
from kvstore.ports.etcd.api.messages import TABLE, pb
from kvstore.ports.etcd.api.methods import METHODS, Handler
from kvstore.ports.etcd.api.status import Status, status_of
from kvstore.ports.etcd.held_bytes import HeldBytes
from kvstore.ports.etcd.probe_paths import PROBE_PATHS
from kvstore.ports.etcd.transport import json_api
from kvstore.ports.etcd.transport.json_api import JsonApi
from kvstore.ports.etcd.transport.json_messages import encode, from_json, json_pieces, to_json
from tests.support.api_node import Reply
from tests.support.etcd_calls import EtcdNode, secured_etcd
from tests.support.shares import few_rows
from tests.support.users import add_user, set_mode, token_of


def ask(node, path, body=b"", method="POST", **headers):
    reply = Reply()
    content = body if isinstance(body, bytes) else json.dumps(body).encode()
    reply.request = node.request(method, path, reply, content, **headers)
    JsonApi(node.port).handle(reply.request)
    node.runtime.run(0.2)
    return reply


def test_answers_have_etcds_form():
    node = EtcdNode()
    ask(node, "/v3/kv/put", {"key": "YQ==", "value": "-_8=", "lease": 0, "unknown": 1, "prev_kv": None})
    found = ask(
        node, "/v3beta/kv/range", {"key": "YQ==", "rangeEnd": "Yg==", "sortOrder": "DESCEND", "limit": "5"}
    )
    header = found.content["header"]
    row = {"key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "+/8="}
    assert found.content == {"header": header, "kvs": [row], "count": "1"}
    assert (header["revision"], header["raft_term"]) == ("2", "1")
    assert int(header["member_id"]) == node.port.headers.member_id("n1") != int(header["cluster_id"])
    assert to_json(pb.Event(type=1, kv={})) == {"type": "DELETE", "kv": {}}


def test_an_empty_message_and_a_zero_still_choose_their_oneof():
    (request,) = from_json(pb.WatchRequest, b'{"progress_request": {}}')
    assert request.WhichOneof("request_union") == "progress_request"
    (compare,) = from_json(pb.Compare, b'{"createRevision": 0, "target": 1}')
    assert compare.WhichOneof("target_union") == "create_revision"


def test_a_large_answer_is_encoded_in_small_pieces_over_several_turns():
    node = EtcdNode()
    for start in range(0, 600, 100):
        node.call("Txn", success=[{"request_put": {"key": b"%d" % key}} for key in range(start, start + 100)])
    request = pb.TxnRequest(success=[{"request_range": {"key": b"\0", "range_end": b"\0"}}])
    response = node.call("Txn", request)
    assert max(map(len, json_pieces(response))) < 200
    assert ask(node, "/v3/kv/txn", encode(to_json(request))).body == encode(to_json(response))


@pytest.mark.parametrize(
    ("path", "body", "http", "code", "text"),
    few_rows(
        [
            ("kv/put", b"", 400, 3, "etcdserver: key is not provided"),
            ("kv/put", b"{", 400, 3, "not JSON"),
            ("kv/put", b"\xff", 400, 3, "not JSON"),
            ("kv/put", b"[]", 400, 3, "expected a JSON object"),
            ("kv/put", b"{}{}", 400, 3, "takes one JSON object"),
            ("kv/put", {"key": "a"}, 400, 3, "key: expected base64, found 'a'"),
            ("kv/put", {"lease": 1 << 63}, 400, 3, "lease: expected an integer (int64)"),
            ("kv/put", {"prev_kv": "yes"}, 400, 3, "prev_kv: expected true or false"),
            ("kv/range", {"sort_order": "UP"}, 400, 3, "expected one of NONE, ASCEND, DESCEND"),
            ("kv/txn", {"compare": [{"version": 1, "lease": 2}]}, 400, 3, "only one of version and lease"),
            ("kv/txn", b'{"success":[{"request_txn":' * 60 + b"{}" + b"}]}" * 60, 400, 3, "nested more than"),
            ("kv/txn", {"compare": [{}] * 10_001}, 400, 3, "more than 20000 values"),
            ("kv/put", {"key": b64encode(bytes(3000)).decode()}, 400, 3, "etcdserver: request is too large"),
            ("kv/range", {"key": "YQ==", "revision": 9}, 400, 11, "is a future revision"),
            ("maintenance/snapshot", b"", 501, 12, "use `kvctl backup create`"),
            ("nothing", b"", 404, 5, "has no POST /v3/nothing"),
        ],
        3,
    ),
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_errors_say_what_is_wrong(path, body, http, code, text):
    reply = ask(EtcdNode(etcd=EtcdSettings(request_bytes_max=2048)), f"/v3/{path}", body)
    message = reply.content["message"]
    assert (reply.status, reply.content) == (http, {"error": message, "message": message, "code": code})
    assert text in message


def large_answer():
    node = EtcdNode()
    for key in (b"a", b"b", b"c"):
        node.call("Put", key=key, value=key * 900_000)
    return node, ask(node, "/v3/kv/range", {"key": "AA==", "range_end": "AA=="})


def test_a_large_answer_is_sent_no_faster_than_it_is_read():
    node, reply = large_answer()
    assert (len(reply.stream.pieces), node.port.held.unsent > 2_700_000) == (2, True)
    while not reply.stream.is_ended:
        reply.stream.waiting()
    assert reply.lines == [json.loads(encode(to_json(node.call("Range", key=b"\0", range_end=b"\0"))))]
    assert node.port.held.total == 0


def test_the_encoding_of_an_answer_ends_when_its_client_has_left():
    node, reply = large_answer()
    reply.request.on_gone()
    node.runtime.turn()
    reply.stream.waiting()
    assert (len(reply.stream.pieces), node.port.held.total) == (2, 0)


def test_bodies_count_until_their_calls_end():
    node = EtcdNode()
    node.call("Put", key=b"a")
    node.port.held, node.router.held = HeldBytes(50_000), []
    replies = [ask(node, "/v3/kv/put", {"key": "YQ==", "value": "A" * size}) for size in (40_000, 20_000)]
    assert (replies[0].status, replies[1].is_there) == (503, False)
    assert "answers_bytes_max" in replies[0].content["message"]
    node.router.held.pop()()
    assert (replies[1].status, node.port.held.total) == (200, 0)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("kv/put", {"key": "YQ==", "value": "A" * 100_000}),
        ("kv/range", {"key": "YQ==", "revision": 99}),
        ("kv/put", b"{"),
        ("lease/keepalive", {"ID": 1}),
    ],
)
def test_a_call_that_has_ended_is_freed_without_a_garbage_collection(monkeypatch, path, body):
    node, channels, init = EtcdNode(), weakref.WeakSet(), json_api._Channel.__init__
    monkeypatch.setattr(
        json_api._Channel, "__init__", lambda own, *rest: channels.add(own) or init(own, *rest)
    )
    gc.disable()
    try:
        request = ask(node, f"/v3/{path}", body).request
        if request.on_gone is not None:
            request.on_gone()
            node.runtime.run(1)
        assert (list(channels), request.body) == ([], b"")
    finally:
        gc.enable()


def test_a_page_of_another_origin_and_a_get_write_nothing():
    node, put = EtcdNode(), {"key": "YQ=="}
    assert ask(node, "/v3/kv/put", put, origin="http://other", host="node").status == 403
    assert ask(node, "/v3/kv/put", put, origin="http://other.example", host="other.example").status == 403
    assert ask(node, "/v3/kv/put", put, "GET").status == 405
    assert node.call("Range", key=b"a").count == 0


def test_a_foreign_name_is_refused_without_an_origin_too_except_for_probes():
    node = EtcdNode(insecure=False)
    assert ask(node, "/v3/kv/range", {"key": "YQ=="}, host="other.example").status == 403
    assert ask(node, "/metrics", method="GET", host="other.example").status == 403
    assert ask(node, "/livez", method="GET", host="other.example").status == 200
    assert ask(node, "/v3/kv/range", {"key": "YQ=="}, host="localhost:2379").status == 200


def test_a_stream_has_one_result_in_each_chunk_and_ends_with_its_error():
    async def echo(call):
        while (request := await call.receive()) is not None:
            call.send(pb.LeaseKeepAliveResponse(ID=request.ID))
        await call.closed()

    node = EtcdNode()
    node.port._handlers["LeaseKeepAlive"] = Handler(echo, False)
    reply = ask(node, "/v3/lease/keepalive", b'{"ID": 1}\n{"ID": "2"}')
    assert reply.stream.pieces[1:] == [b'{"result":{"ID":"1"}}\n', b'{"result":{"ID":"2"}}\n']
    ask(node, "/v3/lease/keepalive").request.on_gone()
    ask(node, "/v3/lease/keepalive").request.on_end_of_input()
    assert len(node.port._open_ended) == 1
    node.port.stop()
    assert reply.stream.is_ended
    assert reply.lines[-1]["error"] == {
        "grpc_code": 14,
        "http_code": 503,
        "message": "etcdserver: server stopped",
        "http_status": "Service Unavailable",
    }


def test_streams_of_a_node_are_bounded(monkeypatch):
    monkeypatch.setattr(dispatch, "OPEN_ENDED_MAX", 1)
    node = EtcdNode()
    node.port._handlers["Watch"] = Handler(lambda call: None, False)
    first = node.open("Watch")
    assert node.open("Watch").failure.text.startswith("etcdserver: too many requests: 1 streams, Locks")
    first.cancel()
    assert not node.open("Watch").is_ended


def test_version_and_health():
    node = EtcdNode()
    assert ask(node, "/version", method="GET").content == {"etcdserver": "3.5.24", "etcdcluster": "3.5.0"}
    assert (ask(node, "/health", method="GET").content, node.call("Check").status) == ({"health": "true"}, 1)
    node.view.checks.append(Check("disk", False))
    sick = ask(node, "/health", method="GET")
    assert (sick.status, sick.content["health"], node.call("Check").status) == (503, "false", 2)
    assert ask(node, "/health?serializable=true", method="GET").content == {"health": "true"}


@pytest.mark.parametrize("path", ["cluster/member/list", "auth/status", "maintenance/status"])
def test_before_the_founding_calls_get_a_status_that_clients_retry(path):
    node = EtcdNode()
    node.view.cluster_id = lambda: b""
    refused = ask(node, f"/v3/{path}", {})
    assert (refused.content.get("code"), node.router.calls) == (14, [])
    assert "waits for the other founders" in refused.content["message"]
    del node.view.cluster_id
    assert "header" in ask(node, f"/v3/{path}", {}).content


def test_a_token_needs_no_scheme():
    node = EtcdNode()
    add_user(node, "root", "admin")
    set_mode(node, "on")

    def put(**headers):
        return ask(node, "/v3/kv/put", {"key": "YQ=="}, **headers).content.get("message")

    assert put() == "etcdserver: user name is empty"
    assert put(authorization="junk") == put(authorization=token_of("eve")) == "etcdserver: invalid auth token"
    assert put(authorization=token_of("root")) is put(authorization=f"Bearer {token_of('root')}") is None
    assert node.call("Check").status == 1
    assert ask(node, "/v3/kv/put", b"never parsed").content["message"] == "etcdserver: user name is empty"


@pytest.mark.parametrize(
    ("error", "code", "text"),
    [
        (errors.NoLeader(), 14, "no leader"),
        (errors.TxnConflict(), 14, "no leader"),
        (errors.OutcomeUnknown(), 14, "request timed out"),
        (errors.ReadTimeout(), 14, "request timed out"),
        (errors.DiskFull(), 8, "mvcc: database space exceeded"),
        (errors.LeaseNotFound("x"), 5, "requested lease not found"),
        (errors.Denied("x"), 7, "permission denied"),
        (KeyError("a bug"), 13, "the node failed to handle this request; see its log"),
    ],
)
def test_errors_of_the_store_get_etcds_texts(error, code, text):
    status = status_of(error)
    assert (status.code, status.text) == (code, f"etcdserver: {text}")


def test_the_term_never_falls_and_calls_are_counted():
    node = EtcdNode()
    for term, shown in ((7, 7), (0, 7), (8, 8)):
        node.view.term_of = lambda shard, term=term: term
        assert node.call("Put", key=b"a").header.raft_term == shown
    with pytest.raises(Status):
        node.call("Put")
    metrics = node.api.metrics.exposition().decode()
    assert 'kv_etcd_call_duration_seconds_count{code="0",method="Put"} 3.0' in metrics
    assert 'kv_etcd_call_duration_seconds_count{code="3",method="Put"} 1.0' in metrics


ODD = (None, True, 0, 1, -1, 7, 1.5, (1 << 63) - 1, -(1 << 63), 1 << 64, "", "AA==", "YQ==", "\ud800", [], {})


def random_document(rng, kind):
    document = {}
    for name, field in TABLE[kind].items():
        if rng.random() < (0.25 if field.oneof else 0.5):
            fitting = {"bytes": ODD[10:13], "string": ODD[10:13], "bool": (True,)}.get(
                field.kind, ODD[2:6] + ODD[7:9]
            )
            value = random_document(rng, field.kind) if field.kind in TABLE else rng.choice(fitting)
            document[name] = (
                rng.choice(ODD) if rng.random() < 0.05 else [value] if field.is_repeated else value
            )
    return document


@pytest.mark.slow
def test_no_document_makes_a_method_fail_by_a_bug(caplog):
    node, rng, statuses = EtcdNode(), Random(1), set()
    for method in [each for each in METHODS.values() if each.json_paths] * 25:
        reply = ask(node, method.json_paths[0], random_document(rng, method.request.DESCRIPTOR.name))
        statuses.add(reply.status if reply.is_there else None)
        if reply.request.on_gone is not None:
            reply.request.on_gone()
    assert [each.exc_info for each in caplog.records if each.levelno >= logging.ERROR] == []
    assert {200, 400} <= statuses


def probed(node, path, **headers):
    reply = ask(node, path, method="GET", **headers)
    return reply.status, reply.response.body.decode()


def test_probes_answer_as_etcds_do_and_write_nothing():
    node = secured_etcd()
    node.router.calls.clear()
    assert {probed(node, path) for path in PROBE_PATHS} == {(200, "ok\n")}
    assert {kind for kind, *_ in node.router.calls} == {"stale", "linearizable"}
    assert probed(node, "/livez?verbose") == (200, "[+]serializable_read ok\nok\n")
    assert probed(node, "/readyz/other")[0] == 404


def test_a_node_without_a_leader_is_alive_but_not_ready(monkeypatch):
    node = EtcdNode()
    read = node.etcd.service.space.read

    def only_stale(query, deadline, consistency):
        if consistency != "stale":
            raise errors.NoLeader("secret")
        return read(query, deadline, consistency)

    monkeypatch.setattr(node.etcd.service.space, "read", only_stale)
    code, text = probed(node, "/readyz")
    assert (code, text.count("[+]"), "secret" in text) == (503, 3, False)
    assert "[-]linearizable_read failed" in text
    assert probed(node, "/readyz?exclude=linearizable_read") == probed(node, "/livez") == (200, "ok\n")


def test_metrics_need_their_grant_while_authentication_is_on():
    assert "kv_etcd_call_duration_seconds" in probed(EtcdNode(), "/metrics")[1]
    node = secured_etcd(scraper=["metrics"], reader=["etcd-read"])
    codes = [probed(node, "/metrics", Authorization=token_of(name))[0] for name in ("scraper", "reader")]
    assert (probed(node, "/metrics")[0], *codes) == (401, 200, 403)


@pytest.mark.parametrize("end", ["azA1", "bA=="])
def test_a_revision_in_parts_is_one_chunk_of_a_watch(monkeypatch, end):
    monkeypatch.setattr("kvstore.store.etcd.apply.PART_CHANGES", 3)
    node, keys = EtcdNode(), [b"k%02d" % number for number in range(10)]
    node.call("Txn", success=[{"request_put": {"key": key}} for key in keys])
    reply = ask(node, "/v3/watch", {"create_request": {"key": "aw==", "range_end": end}})
    header = node.call("DeleteRange", key=b"k", range_end=b"l").header
    node.runtime.turn()
    events = [
        {"type": 1, "kv": {"key": key, "mod_revision": 3}} for key in keys[: 5 if end == "azA1" else 10]
    ]
    whole = to_json(pb.WatchResponse(header=header, events=events))
    assert reply.stream.pieces[2:] == [encode({"result": whole}) + b"\n"]
