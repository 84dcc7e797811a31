"""Checks the shape of the admin API's responses, and formats parts of them for tables."""

from collections.abc import Iterable
from typing import Any

from kvstore.base.encoding.cluster_status import Move, NodeRow, ShardRow, single_nodes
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


def cores_up(machine: NodeRow) -> str:
    """Says how many cores of a machine are up, like `3/4`."""
    cores = single_nodes([machine])
    return f"{sum(each.up for each in cores)}/{len(cores)}"


def replicas_text(shard: ShardRow) -> str:
    """Formats a shard's replicas like "n1*,n2,n3(learner)". The star marks the leader."""
    marked = []
    for replica in shard.replicas:
        name: str = replica.node
        if name == shard.leader:
            name += "*"
        elif replica.role not in ("voter", "follower"):
            name += f"({replica.role})"
        marked.append(name)
    return ",".join(marked)


def moves_text(moves: Iterable[Move]) -> str:
    return ", ".join(map(move_text, moves))


def move_text(move: Move) -> str:
    text = f"{move.source or 'new'}>{move.to} {move.step}"
    if total := move.total_bytes:
        text += f" {100 * (move.copied_bytes or 0) // total} %"
    if left_ms := move.left_ms:
        minutes, seconds = divmod(-(-left_ms // 1000), 60)
        text += f" ({minutes}:{seconds:02} left)"
    return text
