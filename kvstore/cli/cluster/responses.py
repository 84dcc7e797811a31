"""Checks the shape of the admin API's responses, and formats parts of them for tables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvstore.cli.failures import Failure


def as_object(found: Any, what: str) -> dict[str, Any]:
    if isinstance(found, dict):
        return found
    raise Failure(f"{what}: expected an object, got {type(found).__name__}")


def rows_of(found: Any, name: str, what: str) -> list[dict[str, Any]]:
    rows = as_object(found, what).get(name)
    if isinstance(rows, list) and all(isinstance(row, dict) for row in rows):
        return rows
    raise Failure(f"{what}: expected a list {name!r}")


def cores_up(machine: Mapping[str, Any]) -> str:
    """Says how many cores of a row of `/v1/nodes` are up, like `3/4`."""
    cores = machine.get("cores") or [machine]
    return f"{sum(bool(each.get('up')) for each in cores)}/{len(cores)}"


def troubles_of(fields: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Returns the failing health checks of a node or cluster. Older releases do not send the field."""
    return [each for each in fields.get("troubles") or [] if isinstance(each, Mapping)]


def replicas_of(fields: Mapping[str, Any]) -> str:
    """Formats a shard's replicas like "n1*,n2,n3(learner)". The star marks the leader."""
    marked = []
    for replica in fields.get("replicas") or []:
        name = str(replica.get("node", "?")) if isinstance(replica, Mapping) else str(replica)
        role = replica.get("role") if isinstance(replica, Mapping) else None
        if name == fields.get("leader"):
            name += "*"
        elif role not in (None, "voter", "follower"):
            name += f"({role})"
        marked.append(name)
    return ",".join(marked)


def moves_of(fields: Mapping[str, Any]) -> str:
    """Formats the replica moves under way in a shard. Older releases do not send the field."""
    return ", ".join(move_text(each) for each in fields.get("moves") or [] if isinstance(each, Mapping))


def move_text(move: Mapping[str, Any]) -> str:
    text = f"{move.get('from') or 'new'}>{move.get('to')} {move.get('step')}"
    if total := move.get("total_bytes"):
        text += f" {100 * (move.get('copied_bytes') or 0) // total} %"
    if left_ms := move.get("left_ms"):
        minutes, seconds = divmod(-(-left_ms // 1000), 60)
        text += f" ({minutes}:{seconds:02} left)"
    return text
