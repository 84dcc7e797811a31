"""Requests to the rate limiter's routes."""

from typing import Any

from tests.support.api_node import ApiNode, Reply


def policy(node: ApiNode, name: str = "api", **fields: Any) -> Reply:
    document = {"by": "user", "rate": 3, "period": "minute"} | fields
    reply = node.ask_json("PUT", f"/v1/limits/policies/{name}", document)
    assert reply.status == 200, reply.body
    return reply


def check(node: ApiNode, headers: dict[str, str] | None = None, **fields: Any) -> dict[str, Any]:
    reply = node.ask_json("POST", "/v1/limits/check", fields, **(headers or {}))
    assert reply.status == 200, reply.body
    content: dict[str, Any] = reply.content
    return content


def apart(node: ApiNode) -> tuple[str, str]:
    """A user and an address whose counters lie in different shards."""
    user, ip = "user:ann", "10.0.0.1"
    for number in range(1, 100):
        ip = f"10.0.0.{number}"
        if node.router.shard_of(f"ip:{ip}".encode()) != node.router.shard_of(user.encode()):
            return "ann", ip
    raise AssertionError("all shards are one")


def entries(node: ApiNode) -> int:
    return sum(machine.applied for machine in node.router.machines.values())
