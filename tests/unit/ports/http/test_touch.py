"""Times to live that no put sets: by a touch, and by an incr that creates its key."""

import pytest

from tests.support.api_node import ApiNode

TOUCH = "/v1/keys/k/touch"
INCR = {"op": "incr", "key": "k", "ttl": "30s"}
WAYS_TO_INCR = [
    ("/v1/kv/k?op=incr", {"ttl": "30s"}),
    ("/v1/batch", {"ops": [INCR]}),
    ("/v1/txn", {"then": [INCR]}),
]


@pytest.fixture
def node():
    return ApiNode()


def ttl_s(node):
    found = node.ask("GET", "/v1/kv/k").headers.get("KV-TTL")
    return found and round(float(found))


def test_a_touch_is_a_new_version_that_differs_only_in_its_time_to_live(node):
    node.ask_json("POST", "/v1/leases", {"id": "mine", "ttl": "1h"})
    node.ask("PUT", "/v1/kv/k?ttl=5s&lease=mine", b"v", content_type="a/b")
    for version, (ttl, left_s) in enumerate([("1m", 60), (2, 2), (None, None)], 2):
        revision = node.ask_json("POST", TOUCH, {"ttl": ttl}).content["revision"]
        found = node.ask("GET", "/v1/kv/k")
        shown = [found.headers[name] for name in ("Content-Type", "KV-Lease", "KV-Revision", "KV-Version")]
        assert (found.body, ttl_s(node), shown) == (
            b"v",
            left_s,
            ["a/b", "mine", str(revision), str(version)],
        )


def test_a_touch_creates_no_key(node):
    node.problem(node.ask_json("POST", TOUCH, {"ttl": "1m"}), 404, "key-not-found")
    assert node.ask("GET", "/v1/kv/k").status == 404


def test_a_repeated_touch_is_applied_once(node):
    node.ask("PUT", "/v1/kv/k", b"v")
    first = node.ask_json("POST", TOUCH, {"ttl": "1m"}, idempotency_key="once").content
    node.ask_json("POST", TOUCH, {"ttl": None})
    assert node.ask_json("POST", TOUCH, {"ttl": "1m"}, idempotency_key="once").content == first
    assert ttl_s(node) is None


@pytest.mark.parametrize(
    ("target", "body", "words"),
    [
        (TOUCH, {}, "ttl"),
        (TOUCH, {"ttl": 0}, "ttl"),
        (TOUCH, {"ttl": "soon"}, "ttl"),
        ("/v1/kv/k?op=incr", {"ttl": -1}, "ttl"),
        ("/v1/keys/_locks%2Fa/touch", {"ttl": 5}, "_locks/"),
    ],
)
def test_bad_input_is_refused(node, target, body, words):
    assert words in node.problem(node.ask_json("POST", target, body), 400, "invalid-argument")["detail"]


@pytest.mark.parametrize(("target", "body"), WAYS_TO_INCR)
def test_an_incr_sets_its_ttl_only_on_a_key_that_it_creates(node, target, body):
    assert node.ask_json("POST", target, body).status == 200
    assert ttl_s(node) == 30
    for kept in (500, None):
        node.ask_json("POST", TOUCH, {"ttl": kept})
        node.ask_json("POST", target, body)
        assert ttl_s(node) == kept
    assert node.ask("GET", "/v1/kv/k").body == b"3"
