"""How far the moves of a shard are, for people."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain, repeat
from typing import Final

import msgspec

from kvstore.types import NodeId, node_of
from kvstore.wire.peer import LedShard, SnapshotFetch

WAITING: Final = "waiting"
"""There is no replica yet: other moves go first, or the node cannot be reached."""
COPYING: Final = "copying"
CATCHING_UP: Final = "catching up"
"""It has the copy and gets what was written since. Next it becomes a voter."""


class Move(msgspec.Struct, frozen=True):
    """A new replica, and the one that it replaces."""

    source: NodeId | None = msgspec.field(name="from")
    """Equal to `to` if a lost replica is rebuilt; None if the shard gets an additional voter."""
    to: NodeId
    step: str
    """waiting, copying or catching up."""
    copied_bytes: int | None = None
    """Only while a snapshot is sent."""
    total_bytes: int | None = None
    left_ms: int | None = None
    """Of the copy, at its rate so far."""


Fetched = Callable[[NodeId], SnapshotFetch | None]
"""How far a node is with the shard's snapshot; None: it fetches none."""


def moves_of(led: LedShard, desired: Sequence[NodeId] | None, fetched: Fetched) -> list[Move]:
    """Replicas that are missing at the wished homes of a shard, and rebuilds."""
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
