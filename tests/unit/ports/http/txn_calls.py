"""Requests to the route of transactions."""

from typing import Any

from tests.support.api_node import ApiNode, Reply


def txn(node: ApiNode, compares: Any = (), then: Any = (), otherwise: Any = (), **more: str) -> Reply:
    body = {"if": list(compares), "then": list(then), "else": list(otherwise)}
    reply = node.ask_json("POST", "/v1/txn", body, **more)
    node.runtime.run(6.0)
    return reply


def put(key: str, value: str = "v", **more: Any) -> dict[str, Any]:
    return {"op": "put", "key": key, "value": value, **more}


def get(key: str) -> dict[str, Any]:
    return {"op": "get", "key": key}


def incr(key: str, by: int = 1, **more: Any) -> dict[str, Any]:
    return {"op": "incr", "key": key, "by": by, **more}


def is_clean(node: ApiNode) -> bool:
    """Whether no key is held and no transaction is unfinished."""
    intents = [machine.intents for machine in node.router.machines.values()]
    return not any(each.locks or each.pending for each in intents)
