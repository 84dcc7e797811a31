"""Requests to the routes of leases."""

import json
from typing import Any

from tests.support.api_node import ApiNode, Reply


def grant(node: ApiNode, ttl: Any = "10s", **fields: Any) -> Reply:
    return node.ask("POST", "/v1/leases", json.dumps({"ttl": ttl, **fields}).encode())


def keep(node: ApiNode, *ids: str) -> list[dict[str, Any]]:
    reply = node.ask("POST", "/v1/leases/keepalive", json.dumps({"leases": ids}).encode())
    node.runtime.turn()
    assert reply.status == 200, reply.body
    results: list[dict[str, Any]] = reply.content["results"]
    return results
