"""Waits that may include the fetch of snapshots. Some seeds draw a rate limit at which one takes minutes."""

from collections.abc import Callable, Iterator

from kvstore.node.snapshots.receiver import SnapshotReceiver
from tests.sim.world.cluster import SimCluster

FETCH_S_MAX = 300.0
"""The most that fetches add to a wait, so that a fetch that starts over and over fails the run."""


def periods(cluster: SimCluster, limit_s: float) -> Iterator[float]:
    """Yield `limit_s` once, and again after each period that was slowed by fetches: their bytes take at least
    a second at the rate limit."""
    for _ in range(1 + int(FETCH_S_MAX / limit_s)):
        before = _received(cluster)
        yield limit_s
        fetched = sum(count - before.get(each, 0) for each, count in _received(cluster).items())
        if fetched < cluster.config.snapshot.bytes_per_s:
            return


def wait_while(cluster: SimCluster, condition: Callable[[], bool], limit_s: float, every_s: float) -> bool:
    """Like `World.run_while`, but for all `periods`."""
    return any(cluster.world.run_while(condition, each, every_s) for each in periods(cluster, limit_s))


def _received(cluster: SimCluster) -> dict[SnapshotReceiver, int]:
    receivers = (each.node.replicas.snapshots.receiver for each in cluster.processes.values())
    return {each: each.bytes_received for each in receivers}
