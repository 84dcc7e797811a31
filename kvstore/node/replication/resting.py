"""Lets idle replicas rest, so that a tick costs nothing for them.

A replica rests while nobody waits at it and its core agrees (`Core.rest`). It gets no ticks then. Any work
wakes it, and twice in the shortest election timeout all replicas are looked at again. A follower that wakes
gets the ticks that it has missed since it last heard its leader, so it campaigns neither sooner nor later.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from kvstore.node.replication.replica import Replica
from kvstore.node.replication.ticks import Ticks
from kvstore.types import ShardId


class Resting:
    """Of `replicas`, those in `awake` get the ticks."""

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
        """Call it before the replica is given a message or a call."""
        since, replica.rests_since = replica.rests_since, None
        if since is None or self._replicas.get(replica.shard) is not replica:
            return
        self.awake[replica.shard] = replica
        replica.run_clock(self._now())
        if not replica.core.is_leader:
            for _ in range(self._ticks.count - since):
                replica.core.tick()

    def hear_leader(self, replica: Replica) -> None:
        """The core has just heard of its leader, so the ticks that it has missed until now do not count."""
        if replica.rests_since is not None:
            replica.rests_since = self._ticks.count

    def after_tick(self) -> None:
        """The replicas that are awake have had their tick."""
        if self._ticks.count < self._next_check:
            return
        for replica in self._replicas.values():
            self.wake(replica)
            self._next_check = self._ticks.count + replica.core.settings.rest_ticks
            if replica.is_idle and replica.core.rest():
                replica.rests_since = self._ticks.count
                del self.awake[replica.shard]
