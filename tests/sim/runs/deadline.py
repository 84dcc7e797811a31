"""Time limits for waits that may include the fetch of snapshots. Some seeds draw a rate limit at which one
snapshot takes minutes."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.types import NodeId, ShardId
from tests.sim.world.cluster import SimCluster


class Deadline:
    """`limit_s` from now, plus the time that the rate limit demands for the snapshots fetched meanwhile. They
    may all come from one sender, and share its limit.

    Only the largest snapshot of each replica counts, so a fetch that starts over and over earns no more."""

    def __init__(self, cluster: SimCluster, limit_s: float) -> None:
        self._cluster = cluster
        self._end = cluster.world.now + limit_s
        self._sizes: dict[tuple[NodeId, ShardId], int] = {}

    def note_fetches(self) -> None:
        for name, process in self._cluster.processes.items():
            for fetch in process.node.replicas.snapshots.receiver.under_way():
                replica = (name, fetch.shard)
                self._sizes[replica] = max(self._sizes.get(replica, 0), fetch.total_bytes)

    def left_s(self) -> float:
        fetch_s = sum(self._sizes.values()) / self._cluster.config.snapshot.bytes_per_s
        return self._end + fetch_s - self._cluster.world.now


def wait_while(cluster: SimCluster, condition: Callable[[], bool], limit_s: float, every_s: float) -> bool:
    """Like `World.run_while`, but until a `Deadline`."""
    deadline = Deadline(cluster, limit_s)

    def look() -> bool:
        deadline.note_fetches()
        return condition()

    while deadline.left_s() > every_s:
        if cluster.world.run_while(look, deadline.left_s(), every_s):
            return True
    return False
