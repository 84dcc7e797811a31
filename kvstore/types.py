"""The basic terms of `docs/reference/glossary.md` as types, and conversions of ids and text."""

from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple, NewType, cast

NodeId = NewType("NodeId", str)
ShardId = NewType("ShardId", int)
Token = NewType("Token", int)
"""The position of a key on the hash ring: a 64-bit unsigned hash of the key, or of its `{tag}` if it has
one."""

Incarnation = NewType("Incarnation", int)
"""Numbers the replicas of one shard. Founding replicas have 1; each later one gets a higher number."""

ReplicaId = NewType("ReplicaId", str)
"""A member of a Raft group: `"<node>/<incarnation>"`, never used again once destroyed."""

Term = NewType("Term", int)
LogIndex = NewType("LogIndex", int)
Revision = NewType("Revision", int)
ClockMs = NewType("ClockMs", int)
"""The shard clock: milliseconds, monotone across leaders, unrelated to wall time."""

META_SHARD = ShardId(0xFFFF)
"""The shard that stores the cluster's own state. Data shards are 0 .. shards-1."""


class Mark(NamedTuple):
    """How far a node's data directory has come (`node/rollback/marks.py`)."""

    lineage: int
    number: int


def replica_id(node: NodeId, incarnation: Incarnation) -> ReplicaId:
    return ReplicaId(f"{node}/{incarnation}")


@lru_cache(maxsize=4096)
def node_of(replica: ReplicaId) -> NodeId:
    return NodeId(replica.rpartition("/")[0])


def incarnation_of(replica: ReplicaId) -> Incarnation:
    return Incarnation(int(replica.rpartition("/")[2]))


def extra_node_id(machine: NodeId, number: int) -> NodeId:
    """The id of a further node on a machine with several cores. No id that users choose contains `+`."""
    return NodeId(f"{machine}+{number}")


def machine_of(node: str) -> NodeId:
    """The id of the node's machine, which is that of its main node: `n1` for both `n1` and `n1+2`."""
    return NodeId(node.partition("+")[0])


def is_extra(node: NodeId) -> bool:
    return "+" in node


def number_of(node: NodeId) -> int:
    return int(node.partition("+")[2] or 1)


def client_name_of(common_name: str, fingerprint: str) -> str:
    """The name by which the ports know a client's certificate. `fingerprint` is its SHA-256."""
    return f"{common_name}#{fingerprint}"


def split_client_name(client_name: str) -> tuple[str, str]:
    """The common name and the fingerprint."""
    common_name, mark, fingerprint = client_name.rpartition("#")
    return (common_name, fingerprint) if mark else (client_name, "")


def by_machine(nodes: Iterable[str]) -> dict[NodeId, list[NodeId]]:
    """Groups node ids by their machine, with the main node first. The machines keep their order."""
    machines: dict[NodeId, list[NodeId]] = {}
    for node in map(NodeId, nodes):
        machines.setdefault(machine_of(node), []).append(node)
    return {machine: sorted(each, key=number_of) for machine, each in machines.items()}


def shard_name(shard: int) -> int | str:
    """Returns a shard's id as kvctl's arguments spell it: a number, or "meta"."""
    return "meta" if shard == META_SHARD else int(shard)


def plain_text(given: object) -> str:
    """Like `str`, but a member of a `(str, Enum)` gives its value. `str` and f-strings give its name."""
    # A lazy string, like Django's, passes `isinstance` but is no `str`.
    return str.__str__(cast("str", given)) if issubclass(type(given), str) else str(given)
