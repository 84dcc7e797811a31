"""What nodes answer, as far as kvctl rests on its shape."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvstore.cli.failures import Failure
from kvstore.types import META_SHARD


def as_object(found: Any, what: str) -> dict[str, Any]:
    if isinstance(found, dict):
        return found
    raise Failure(f"{what}: expected an object, got {type(found).__name__}")


def shard_name(shard: int) -> int | str:
    """As kvctl takes it."""
    return "meta" if shard == META_SHARD else int(shard)


def rows_of(found: Any, name: str, what: str) -> list[dict[str, Any]]:
    rows = as_object(found, what).get(name)
    if isinstance(rows, list) and all(isinstance(row, dict) for row in rows):
        return rows
    raise Failure(f"{what}: expected a list {name!r}")


def troubles_of(fields: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Older nodes tell none."""
    return [each for each in fields.get("troubles") or [] if isinstance(each, Mapping)]


def replicas_of(fields: Mapping[str, Any]) -> str:
    """Nodes with a replica, in short: the leader's with a star, others with what is special about them."""
    marked = []
    for replica in fields.get("replicas") or []:
        name = str(replica.get("node", "?")) if isinstance(replica, Mapping) else str(replica)
        role = replica.get("role") if isinstance(replica, Mapping) else None
        mark = (
            "*"
            if name == fields.get("leader")
            else f"({role})"
            if role not in (None, "voter", "follower")
            else ""
        )
        marked.append(name + mark)
    return ",".join(marked)


def moves_of(fields: Mapping[str, Any]) -> str:
    """A shard's replicas that are on their way, in short. Older nodes tell none."""
    return ", ".join(move_text(each) for each in fields.get("moves") or [] if isinstance(each, Mapping))


def move_text(move: Mapping[str, Any]) -> str:
    text = f"{move.get('from') or 'new'}>{move.get('to')} {move.get('step')}"
    if total := move.get("total_bytes"):
        text += f" {100 * (move.get('copied_bytes') or 0) // total} %"
    if left_ms := move.get("left_ms"):
        minutes, seconds = divmod(-(-left_ms // 1000), 60)
        text += f" ({minutes}:{seconds:02} left)"
    return text
