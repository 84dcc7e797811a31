"""Requests to the routes of watches and ranges, and readers of their answers."""

from typing import Any

from kvstore.placement import ShardMap
from tests.support.api_node import ApiNode, Reply


def keys_of(content: Any) -> list[str]:
    return [item["key"] for item in content["items"]]


def watch(node: ApiNode, query: str = "", **more: str) -> Reply:
    reply = node.ask("GET", f"/v1/watch{query}", **more)
    return reply


def events_of(reply: Reply) -> list[tuple[Any, ...]]:
    """(type, key, value) of the events."""
    return [
        (line["type"], line["key"], line.get("value"))
        for line in reply.lines
        if line["type"] in ("put", "delete", "expire")
    ]


def by_key(events: list[tuple[Any, ...]]) -> dict[str, list[Any]]:
    """Group the events by key, because there is no order across shards."""
    found: dict[str, list[Any]] = {}
    for kind, key, value in events:
        found.setdefault(key, []).append((kind, value))
    return found


def pass_time(node: ApiNode, seconds: float) -> None:
    for _ in range(round(seconds * 2)):
        node.runtime.run(0.5)
        if node.runtime.now() % 5 < 0.5:
            node.router.end_waits()


def last_position(reply: Reply) -> str:
    position: str = reply.lines[-1]["pos"]
    return position


def forget_splits(node):
    """Make the node one that has heard of no split."""
    assert not node.watches.feeds
    node.router.shard_map = ShardMap(node.router.shard_map.founding)
