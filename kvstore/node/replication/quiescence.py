"""Quiesces idle replicas, so that ticks cost nothing for them.

A replica is quiescent while it has no waiting calls and its Raft core agrees (`Core.try_quiesce`). Any work
wakes it, and all replicas are checked again twice per minimum election timeout. A follower that wakes gets
the ticks that it has missed since it last heard from its leader, so its election timeout is unchanged.
"""

from collections.abc import Callable, Mapping

from kvstore.node.replication.replica import Replica
from kvstore.node.replication.ticks import Ticks
from kvstore.types import ShardId


class Quiescence:
    """Tracks which replicas are quiescent. Only the replicas in `awake` get ticks."""

    def __init__(self, replicas: Mapping[ShardId, Replica], ticks: Ticks, now: Callable[[], float]) -> None:
        self._replicas = replicas
        self._ticks = ticks
        self._now = now
        self.awake: dict[ShardId, Replica] = {}
        self._next_check = 0

    def add(self, replica: Replica) -> None:
        self.awake[replica.shard] = replica

    def remove(self, replica: Replica) -> None:
        self.awake.pop(replica.shard, None)

    def wake(self, replica: Replica) -> None:
        """Resume the replica's ticks, and give a follower those that it has missed. Call this before passing
        a message or a call to the replica."""
        since, replica.quiescent_since = replica.quiescent_since, None
        if since is None or self._replicas.get(replica.shard) is not replica:
            return
        self.awake[replica.shard] = replica
        replica.run_clock(self._now())
        if not replica.core.is_leader:
            for _ in range(self._ticks.count - since):
                replica.core.tick()

    def hear_leader(self, replica: Replica) -> None:
        """Discard the ticks that the replica has missed, because it has just heard from its leader."""
        if replica.quiescent_since is not None:
            replica.quiescent_since = self._ticks.count

    def after_tick(self) -> None:
        if self._ticks.count < self._next_check:
            return
        for replica in self._replicas.values():
            self.wake(replica)
            self._next_check = self._ticks.count + replica.core.settings.quiescent_ticks
            if replica.is_idle and replica.core.try_quiesce():
                replica.quiescent_since = self._ticks.count
                del self.awake[replica.shard]
