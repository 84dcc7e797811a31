"""Decides whether nodes can stop: whether every shard keeps a majority of voters that are up to date.

It compares two rounds of status reports. A voter is up to date if, by the second round, it has synced all
that its leader had in the first. If a report is missing, the worst is assumed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from itertools import combinations
from typing import Final

import msgspec

from kvstore.core.raft.quorum import majority
from kvstore.core.wire.peer import LedShard, StatusReply
from kvstore.node.replication.status import newest_leaders
from kvstore.types import NodeId, ReplicaId, ShardId, node_of

Statuses = Mapping[NodeId, StatusReply]

LASTING: Final = ("single_copy", "too_few_copies")
"""The reasons against stopping that waiting cannot cure: they would hold even if every node were healthy."""


class ShardAtRisk(msgspec.Struct, frozen=True):
    shard: ShardId
    reason: str
    """One of single_copy, too_few_copies, no_majority, changing and no_leader."""
    detail: str


def shards_at_risk(
    stopping: Set[NodeId], desired: Mapping[ShardId, Sequence[NodeId]], before: Statuses, after: Statuses
) -> list[ShardAtRisk]:
    """Return those shards of `desired` that might become unavailable if the nodes in `stopping` stop."""
    led_before, led_after = newest_leaders(before), newest_leaders(after)
    found = []
    for shard, nodes in sorted(desired.items()):
        if shard in led_before and shard in led_after:
            if risk := _risk(stopping, len(nodes), led_before[shard], led_after[shard], after):
                found.append(ShardAtRisk(shard, *risk))
        elif any(node in nodes or _may_host(after.get(node), shard) for node in stopping):
            found.append(ShardAtRisk(shard, "no_leader", "no leader answers"))
    return found


def _may_host(status: StatusReply | None, shard: ShardId) -> bool:
    return status is None or status.hosted is None or shard in dict(status.hosted)


def _risk(
    stopping: Set[NodeId], desired_count: int, before: LedShard, led: LedShard, statuses: Statuses
) -> tuple[str, str] | None:
    if stopping.isdisjoint(map(node_of, led.voters)):
        return None
    changing = "changing", "its voters are being changed"
    is_resizing = len(led.voters) != desired_count
    # A leader of an older release does not report a joint configuration, so assume one while the number of
    # voters is changing.
    if led.voters != before.voters or (led.joint is None and is_resizing):
        return changing
    goal = max(before.applied, dict(before.matches).get(before.leader, 0))
    for voters in led.joint or (led.voters,):
        others = [voter for voter in voters if node_of(voter) not in stopping]
        needed = majority(len(voters))
        if len(others) < needed:
            if led.joint or is_resizing:
                return changing
            if len(voters) == 1:
                return "single_copy", f"its only copy is on {_nodes(voters)}"
            return "too_few_copies", f"it needs {needed} of its copies on {_nodes(voters)}"
        problems = {node_of(each): _problem(each, goal, led, statuses) for each in others}
        healthy = [node for node, why in problems.items() if not why]
        if len(healthy) < needed:
            return "no_majority", ", ".join(f"{node} {why}" for node, why in problems.items() if why)
        # Votes and entries are not relayed, so the next leader needs its own links to a majority.
        if all(sum(_are_linked(a, b, statuses) for b in healthy) < needed for a in healthy):
            broken = [f"{a} and {b}" for a, b in combinations(healthy, 2) if not _are_linked(a, b, statuses)]
            return "no_majority", f"no working link between {', '.join(broken)}"
    return None


def _are_linked(a: NodeId, b: NodeId, statuses: Statuses) -> bool:
    return a == b or (_has_link(statuses[a], b) and _has_link(statuses[b], a))


def _has_link(status: StatusReply, node: NodeId) -> bool:
    return node in status.reached and (status.vitals is None or node not in status.vitals.unlinked)


def _problem(voter: ReplicaId, goal: int, led: LedShard, statuses: Statuses) -> str:
    """Say why the shard cannot rely on this voter, or return ""."""
    node, leader = node_of(voter), node_of(led.leader)
    status = statuses.get(node)
    if status is None:
        return "does not answer"
    if "running" in dict(status.troubles):
        return "is stopping"
    if (led.shard, voter) not in (status.hosted or ()) or led.shard in status.damaged_tablets:
        return "has no healthy replica"
    if node != leader and node not in statuses[leader].reached:
        return f"does not answer {leader}"
    is_behind = dict(led.matches).get(voter, -1) < goal or "caught_up" in dict(status.troubles)
    return "is behind" if is_behind else ""


def _nodes(voters: Iterable[ReplicaId]) -> str:
    return ", ".join(map(node_of, voters))
