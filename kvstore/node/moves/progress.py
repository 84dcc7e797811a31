"""Describes the progress of a shard's moves for operators."""

from collections.abc import Callable, Sequence
from itertools import chain, repeat
from typing import Final

from kvstore.base.encoding.cluster_status import Move
from kvstore.types import NodeId, node_of
from kvstore.wire.peer import LedShard, SnapshotFetch

WAITING: Final = "waiting"
"""The new replica does not exist yet, because other moves go first or its node is unreachable."""
COPYING: Final = "copying"
CATCHING_UP: Final = "catching up"
"""The new replica has the data and is receiving recent writes. Next it becomes a voter."""


type Fetched = Callable[[NodeId], SnapshotFetch | None]
"""Returns a node's progress in fetching the shard's snapshot, or None if it is not fetching one."""


def moves_of(led: LedShard, desired: Sequence[NodeId] | None, fetched: Fetched) -> list[Move]:
    """Return the shard's rebuilds, and a move for each desired node that has no voter yet."""
    voters = [node_of(voter) for voter in led.voters]
    learners = {node_of(learner): learner for learner in led.learners}
    matches = dict(led.matches)

    def move(source: NodeId | None, to: NodeId) -> Move:
        if to not in learners:
            return Move(source, to, WAITING)
        if matches.get(learners[to], 0) > 0:
            return Move(source, to, CATCHING_UP)
        fetch = fetched(to)
        if fetch is None:
            return Move(source, to, COPYING)
        return Move(source, to, COPYING, fetch.copied_bytes, fetch.total_bytes, fetch.left_ms)

    rebuilt = [move(node, node) for node in learners if node in voters]
    if desired is None:
        return rebuilt
    leaving: chain[NodeId | None] = chain((node for node in voters if node not in desired), repeat(None))
    return rebuilt + [move(next(leaving), node) for node in desired if node not in voters]
