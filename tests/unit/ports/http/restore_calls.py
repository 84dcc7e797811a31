"""Requests for the steps of a restore."""

from typing import Any

from tests.support.api_node import ApiNode, Reply

REVISION = 1 << 50


def step(node: ApiNode, name: str, restore_id: bytes = b"backup", **fields: Any) -> Reply:
    reply = node.ask_msgpack("POST", "/v1/restore", {"step": name, "id": restore_id, **fields})
    if not reply.is_there:
        node.runtime.run(1.0)
    return reply


def done(node: ApiNode, name: str, restore_id: bytes = b"backup", **fields: Any) -> Any:
    reply = step(node, name, restore_id, **fields)
    assert reply.status == 200, reply.response
    return reply.content
