"""A request's body is freed when the request ends. The garbage collector counts objects and not bytes, so it
would let thousands of large bodies pile up in reference cycles."""

import json
import socket
from base64 import b64encode
from contextlib import closing, suppress

import grpc
import pytest

from kvstore.gateway.tokens import PREFIX, hash_of
from kvstore.ports.etcd.api.messages import pb
from kvstore.testing.cluster import Cluster
from kvstore.testing.fork_server import ForkServer
from tests.support import http2_frames as h2
from tests.support.garbage import Garbage
from tests.support.gateway import dead_port
from tests.support.gateway_process import gateway, service

TEXT = "x" * 400_000
BODY = TEXT.encode()
LARGE_BYTES = 50_000
SECRET = "kvg_0123456789abcdef"


@pytest.fixture(scope="module")
def garbage(tmp_path_factory):
    with pytest.MonkeyPatch.context() as monkeypatch:
        yield Garbage(monkeypatch, tmp_path_factory.mktemp("garbage"))


@pytest.fixture(scope="module")
def cluster(garbage, tmp_path_factory):
    with (
        closing(ForkServer(tmp_path_factory.mktemp("node"))) as server,
        Cluster(server, 1, ["redis", "etcd"]) as running,
    ):
        yield running


def send(address, request, awaited):
    """Send the bytes, read until `awaited` has come, and leave. Returns when the server has closed too."""
    host, _, port = address.rpartition("/")[2].rpartition(":")
    with socket.create_connection((host, int(port)), timeout=60) as connection:
        with suppress(ConnectionError):
            connection.sendall(request)
        received = b""
        while awaited not in received:
            piece = connection.recv(1 << 20)
            assert piece, (awaited, received[:500], request[:200])
            received += piece
        with suppress(OSError):
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(1 << 20):
                pass


def leaks(garbage, pid, address, requests):
    """The requests that leave large garbage: when they are answered, abandoned, or broken off."""
    found = []
    garbage.collect(pid)
    for request, answer in requests:
        for end, sent, awaited in (
            ("answered", request, answer),
            ("abandoned", request, b""),
            ("broken off", request[: len(request) * 3 // 4], b""),
        ):
            # A leak comes with each request, but what a first use or the background leaves does not.
            for _ in range(2):
                send(address, sent, awaited)
                if (size := garbage.collect(pid)) <= LARGE_BYTES:
                    break
            else:
                found.append((request[:60], answer, end, size))
    return found


def http(line, body, status, *fields, is_chunked=False):
    """A request, and the start of its answer. `status` may be only the first digits."""
    if not isinstance(body, bytes):
        body = json.dumps(body).encode()
    framing = "Transfer-Encoding: chunked" if is_chunked else f"Content-Length: {len(body)}"
    if is_chunked:
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    head = "\r\n".join((f"{line} HTTP/1.1", "Host: localhost", framing, *fields, "", ""))
    return head.encode() + body, b"HTTP/1.1 %d" % status


def test_the_gateway(garbage, cluster, tmp_path):
    with cluster.client(timeout=60) as kv:
        kv.put(PREFIX + hash_of(SECRET), json.dumps({"api_key": SECRET, "allowed_routes": ["/*"]}))
    token = f"Authorization: Bearer {SECRET}"
    requests = [
        http("POST /open", BODY, 200),
        http("POST /open", BODY[:60_000], 200),
        http("POST /open", BODY * 22, 200),
        http("POST /open", BODY, 200, "Expect: 100-continue"),
        http("POST /dead", BODY, 502),
        http("POST /dead", BODY[:60_000], 502),
        http("POST /dead", BODY, 502, is_chunked=True),
        http("POST /dead", BODY * 22, 502),
        http("POST /small", BODY, 413),
        http("POST /small", BODY, 413, is_chunked=True),
        http("POST /nowhere", BODY, 404),
        http("POST /a//b", BODY, 400),
        http("POST /orders", BODY, 401),
        http("POST /orders", BODY, 401, "Authorization: Bearer unknown"),
        http("POST /orders", BODY, 200, token),
        http("POST /orders", BODY, 200, token, "Idempotency-Key: 1"),
        http("POST /orders", BODY + b"y", 422, token, "Idempotency-Key: 1"),
        http("GET /page", BODY, 200),
    ]
    with service("up") as up, dead_port() as dead:
        config = f"""
store: {cluster.endpoints}
auth: none
backends:
  up: {{urls: ["{up.url}"], timeout: 60s, queue: {{length: 10}}}}
  dead: {{urls: ["http://127.0.0.1:{dead}"], breaker: {{failures: 1000}}}}
pages:
  /page: {{sections: {{a: {{backend: up, path: /}}, b: {{backend: dead, path: /}}}}}}
routes:
  - {{match: /open, backend: up}}
  - {{match: /dead, backend: dead}}
  - {{match: /small, backend: up, body_bytes_max: 280000}}
  - {{match: /orders, backend: up, auth: token, idempotency: optional}}
"""
        with gateway(tmp_path, config) as running:
            assert leaks(garbage, running.process.pid, f"127.0.0.1:{running.port}", requests) == []


def test_the_http_port(garbage, cluster):
    with cluster.client(timeout=60) as kv:
        kv.fetch("PUT", "/v1/caches/c", {"capacity": "8MiB"})
    put = {"op": "put", "key": "a", "value": TEXT}
    leased = put | {"key": "b", "lease": "gone"}
    requests = [
        http("PUT /v1/kv/a", BODY, 20),
        http("PUT /v1/kv/a", BODY, 200, is_chunked=True),
        http("PUT /v1/kv/a", BODY, 200, "Idempotency-Key: 1"),
        http("PUT /v1/kv/a", BODY + b"y", 422, "Idempotency-Key: 1"),
        http("PUT /v1/kv/a", BODY, 412, "If-None-Match: *"),
        http("PUT /v1/kv/a?lease=gone", BODY, 404),
        http("PUT /v1/kv/a?ttl=never", BODY, 400),
        http("PUT /v1/kv/a", BODY * 3, 413),
        http("PUT /v1/kv/a", BODY * 3, 413, is_chunked=True),
        http("POST /v1/batch", {"ops": [put, put | {"key": "b"}]}, 200),
        http("POST /v1/batch", {"ops": [leased, put | {"if_absent": True}]}, 200),
        http("POST /v1/batch", {"ops": [put | {"key": "_locks/a"}]}, 400),
        http("POST /v1/batch", BODY, 400),
        http("POST /v1/txn", {"then": [put]}, 200),
        http("POST /v1/txn", {"then": [put | {"key": key} for key in "ab"]}, 200),
        http("POST /v1/txn", {"if": [{"key": "b", "revision": {"eq": 0}}], "then": [put]}, 200),
        http("POST /v1/txn", {"then": [put, leased]}, 404),
        http("POST /v1/txn", {"then": [leased]}, 404),
        http("POST /v1/queues/q/items", BODY, 201),
        http("POST /v1/queues/q/batch", {"items": [{"value": TEXT}]}, 200),
        http("PUT /v1/caches/c/a", BODY, 200),
        http("PUT /v1/caches/none/a", BODY, 404),
        http("POST /v1/caches/c", {"ops": [put]}, 200),
        *(
            http(f"POST /v1/{path}", {"unknown": TEXT}, 4)
            for path in ("requests", "limits/check", "leases/keepalive", "restore", "mirror", "etcd/import")
        ),
    ]
    assert leaks(garbage, cluster._pids["n1"], cluster.endpoints[0], requests) == []


def test_the_etcd_port(garbage, cluster):
    put, leased = pb.PutRequest(key=b"a", value=BODY), pb.PutRequest(key=b"a", value=BODY, lease=7)
    calls = [
        ("Put", put),
        ("Put", leased),
        ("Put", pb.PutRequest(value=BODY)),
        ("Put", pb.PutRequest(key=b"a", value=BODY * 6)),
        ("Txn", pb.TxnRequest(success=[pb.RequestOp(request_put=put)])),
        ("Txn", pb.TxnRequest(success=[pb.RequestOp(request_put=leased)])),
        ("Unknown", put),
    ]
    in_json = {"key": "YQ==", "value": b64encode(BODY).decode()}
    pid, address = cluster._pids["n1"], cluster.etcd_endpoints[0].rpartition("/")[2]
    garbage.collect(pid)
    for name, message in calls:
        with (
            grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel,
            suppress(grpc.RpcError),
        ):
            channel.unary_unary(f"/etcdserverpb.KV/{name}")(message.SerializeToString(), timeout=60)
        assert garbage.collect(pid) < LARGE_BYTES, name
    begun = h2.opening() + h2.headers(1, "Put") + h2.data(1, h2.prefixed(put)[:65_000])
    requests = [
        (begun, b""),
        (begun + h2.reset(1), b""),
        http("POST /v3/kv/put", in_json, 200),
        http("POST /v3/kv/put", in_json | {"lease": 7}, 404),
        http("POST /v3/kv/put", BODY, 400),
    ]
    assert leaks(garbage, pid, address, requests) == []


def resp(*commands):
    lines = []
    for command in (*commands, "ECHO end"):
        words = [BODY if word == "BODY" else word.encode() for word in command.split()]
        lines += [b"*%d" % len(words), *(b"$%d\r\n%b" % (len(word), word) for word in words)]
    return b"\r\n".join([*lines, b""]), b"$3\r\nend\r\n"


def test_the_redis_port(garbage, cluster):
    requests = [
        resp("SET a BODY"),
        resp("SET a BODY EX never"),
        resp("LPUSH a BODY"),
        resp("LPUSH list BODY"),
        resp("XADD stream * field BODY"),
        resp("PUBLISH channel BODY"),
        resp("UNKNOWN BODY"),
        resp("SET BODY a"),
        resp("MULTI", "SET a BODY", "HSET a field BODY", "EXEC"),
        resp("MULTI", "SET a BODY", "DISCARD"),
        (resp("MULTI", "SET a BODY")[0], b"QUEUED"),
        resp("EVAL return(#ARGV[1]) 0 BODY"),
        resp("EVAL error() 0 BODY"),
        resp("SELECT 16", "SET a BODY"),
        resp("SELECT 16", "SET _locks/a BODY"),
    ]
    assert leaks(garbage, cluster._pids["n1"], cluster.redis_urls[0].removesuffix("/0"), requests) == []
