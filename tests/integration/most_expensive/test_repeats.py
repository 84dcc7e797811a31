"""Large requests and refusals leave nothing behind. A reference cycle would keep each body until the garbage
collector runs, and a node runs that only after 50,000 new objects."""

from contextlib import closing, suppress

import grpc
import pytest

from kvstore.base.config.settings import MIB
from kvstore.ports.etcd.api.methods import METHODS
from tests.integration.most_expensive.etcd_port import Etcd
from tests.integration.most_expensive.http_port import LIMITS, PACKED, Http, inner, routes
from tests.integration.most_expensive.nodes import VALUE, WAIT_S, Size, capped_nodes
from tests.integration.most_expensive.redis_port import Redis

pytestmark = pytest.mark.slow

ROUND = 24
"""Requests of about 1 MiB."""
ROUNDS_MAX = 12
"""Enough to fill the buffers and caches that writes go through."""
NEARLY = VALUE[:-1024]


@pytest.fixture
def nodes(tmp_path):
    with capped_nodes(tmp_path, Size(1, 0, 0, 0)) as started:
        yield started


def growing(nodes, senders):
    """The names of the senders with whose every round the node's memory grows by half of what was sent."""

    def grows(send):
        before = nodes.memory("VmRSS")
        for _ in range(ROUND):
            send()
        return nodes.memory("VmRSS") - before > ROUND * MIB // 2

    found = [name for name, send in senders.items() if all(grows(send) for _ in range(ROUNDS_MAX))]
    if not found:
        nodes.check()
    return found


def test_http_keeps_no_body(nodes):
    http = Http(nodes)
    http("cache_put", "c", body={"capacity": "4MiB"})

    def sender(name, body, **query):
        def send():
            with http.open(name, "c", "k", body=body, headers=PACKED, **query) as response:
                assert response.status < 500, response.read()
                response.read()

        return send

    put = {"op": "put", "key": "k", "value": NEARLY}
    valid = {
        "batch": {"ops": [put, {"op": "get", "key": "k"}]},
        "cached_batch": {"ops": [put, {"op": "get", "key": "k"}]},
        "txn": {"then": [put | {"prev": True}]},
        "requests": {"requests": [inner("PUT", "/v1/kv/k") | {"body": NEARLY}]},
        "etcd_import": {"items": [[b"k", NEARLY]]},
    }
    senders = {name: sender(name, body) for name, body in valid.items()}
    # Only the routes that store their body accept this one.
    senders |= {
        f"{name} (any)": sender(name, {"x": NEARLY}) for name, route in routes().items() if route.body_limit
    }
    senders["unknown lease"] = sender("put", VALUE, lease="none")
    senders["long key"] = sender("batch", {"ops": [put | {"key": "k" * (LIMITS.key_bytes_max + 1)}]})
    senders["refused txn"] = sender("txn", {"then": [put | {"lease": "none"}]})
    assert growing(nodes, senders) == []


ETCD_CALLS = {
    "accepted": ("Put", {"key": b"k", "value": VALUE, "prev_kv": True}),
    "unknown lease": ("Put", {"key": b"k", "value": VALUE, "lease": 9}),
    "no key": ("Put", {"value": VALUE}),
    "too large": ("Put", {"key": b"k", "value": VALUE * 2}),
    "large answer": ("Range", {"key": b"k"}),
    "compare": ("Txn", {"compare": [{"key": b"k", "target": 3, "value": VALUE}]}),
    "campaign": ("Campaign", {"name": b"e", "lease": 9, "value": VALUE}),
}


def test_etcd_keeps_no_message(nodes):
    def by_grpc(name, fields):
        with suppress(grpc.RpcError):
            etcd.stub(name)(METHODS[name].request(**fields), timeout=WAIT_S, wait_for_ready=True)

    def as_json(name, fields):
        with etcd.post(name, fields) as response:
            response.read()

    senders = {
        f"{label} {send.__name__}": lambda send=send, call=call: send(*call)
        for send in (by_grpc, as_json)
        for label, call in ETCD_CALLS.items()
    }
    with closing(Etcd(nodes)) as etcd:
        assert growing(nodes, senders) == []


REDIS_PIPELINES = {
    "accepted": [[b"set", b"k", VALUE, b"get"]],
    "wrong type": [[b"lpush", b"k", VALUE]],
    "unknown": [[b"none", VALUE]],
    "syntax": [[b"set", b"k", VALUE, b"none"]],
    "large reply": [[b"mget", *[b"k"] * 9]],
    "reply too large": [[b"mget", *[b"k"] * 65]],
    "failed script": [[b"eval", b"error('no')", b"0", VALUE]],
    "aborted": [[b"multi"], [b"set", b"k", VALUE], [b"none"], [b"exec"]],
    "left in a multi": [[b"multi"], [b"set", b"k", VALUE]],
}


def test_redis_keeps_no_command(nodes):
    def send(commands):
        with closing(Redis(nodes)) as redis:
            redis.peer.exchange(commands)

    senders = {name: lambda each=each: send(each) for name, each in REDIS_PIPELINES.items()}
    assert growing(nodes, senders) == []
