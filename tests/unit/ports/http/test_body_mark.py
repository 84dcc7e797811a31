"""A request with an Idempotency-Key stores a marker with its body's hash, against which retries are
checked."""

from typing import Any

import pytest

from kvstore.store import commands
from kvstore.types import ShardId
from tests.support.api_node import ApiNode

KEY = {"Idempotency_Key": '"once"'}
MARK = [commands.DELETE_RANGE, b"", b"\x00"]


def _marks(node: ApiNode) -> list[tuple[ShardId, Any]]:
    """The shards to which markers were written, and their request identities."""
    written = [(shard, command) for kind, shard, command in node.router.calls if kind == "write"]
    return [(shard, identity) for shard, (identity, ops) in written if list(map(list, ops)) == [MARK]]


def _request(node: ApiNode, target: str, op: dict[str, Any]) -> Any:
    body = {"ops": [op]} if target == "/v1/batch" else {"then": [op]}
    reply = node.ask_json("POST", target, body, **KEY)
    node.runtime.run(6.0)
    return reply


@pytest.mark.parametrize("target", ["/v1/batch", "/v1/txn"])
def test_a_repetition_with_another_body_is_refused_whatever_its_keys(target: str) -> None:
    node = ApiNode()
    keys = [f"k{number}" for number in range(8)]
    assert len({node.router.shard_of(key.encode()) for key in keys}) == 4
    assert _request(node, target, {"op": "incr", "key": keys[0], "by": 1}).status == 200
    for key in keys[1:]:
        reply = _request(node, target, {"op": "incr", "key": key, "by": 1})
        node.problem(reply, 422, "idempotency-mismatch")
        assert node.value(key) is None


def test_the_mark_has_an_index_that_no_op_of_a_request_can_have() -> None:
    node = ApiNode()
    _request(node, "/v1/batch", {"op": "put", "key": "a", "value": "v"})
    [(shard, identity)] = _marks(node)
    assert shard == node.router.shard_of(identity.session)
    assert identity.indexes == 1 << 40
    assert identity.body_hash


def test_a_transaction_in_the_shard_of_the_mark_needs_none() -> None:
    """That shard keeps the hash with the result."""
    marked = []
    for number in range(8):
        node = ApiNode()
        key = f"k{number}"
        assert _request(node, "/v1/txn", {"op": "incr", "key": key, "by": 1}).status == 200
        [home] = {node.router.shard_of(who.session) for _, _, (who, _) in node.router.calls}
        marked.append(bool(_marks(node)))
        assert marked[-1] == (node.router.shard_of(key.encode()) != home)
    assert set(marked) == {True, False}
