"""A client that reuses a sequence number for another kind of write gets the stored result of the first one.
Reading that result must never raise in the loop that applies entries, because that would stop the node."""

from itertools import permutations
from typing import Any

import pytest

from tests.support.api_node import ApiNode, Reply

PUT = {"op": "put", "key": "a", "value": "1"}
WRITES: dict[str, tuple[str, str, Any]] = {
    "put": ("PUT", "/v1/kv/a", 1),
    "delete": ("DELETE", "/v1/kv/a", None),
    "incr": ("POST", "/v1/kv/n?op=incr", {}),
    "plain puts": ("POST", "/v1/batch", {"ops": [PUT]}),
    "batch": ("POST", "/v1/batch", {"ops": [{"op": "delete", "key": "a"}, {"op": "incr", "key": "n"}]}),
    "txn": ("POST", "/v1/txn", {"then": [PUT]}),
    "range delete": ("DELETE", "/v1/kv?prefix=z&confirm=*", None),
    "lease": ("POST", "/v1/leases", {"ttl": 5}),
    "revoke": ("DELETE", "/v1/leases/none", None),
    "lock": ("POST", "/v1/locks/l", {"ttl": 1}),
    "check": (
        "POST",
        "/v1/limits/check",
        {"limits": [{"name": "x", "subject": "s", "rate": 9, "period": "1m"}]},
    ),
    "reset": ("POST", "/v1/limits/reset", {"name": "x", "subject": "s"}),
}


def second_of(first: str, second: str) -> Reply:
    node = ApiNode(1)
    for name in (first, second):
        # Answers come in a later step, as on a real node, and not inside the handler.
        node.router.held = []
        reply = node.ask_json(*WRITES[name], kv_session="s", kv_sequence="1")
        while node.router.held:
            node.router.held.pop(0)()
            node.runtime.turn()
    return reply


@pytest.mark.slow
def test_every_pair_of_writes_is_answered() -> None:
    for first, second in permutations(WRITES, 2):
        assert second_of(first, second).is_there, (first, second)


@pytest.mark.parametrize(("first", "second"), [("put", "check"), ("txn", "delete"), ("incr", "put")])
def test_a_result_of_another_kind_is_refused(first: str, second: str) -> None:
    assert second_of(first, second).content["code"] == "idempotency-mismatch"
