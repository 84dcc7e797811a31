"""Gives the nodes of a run tiny caches and budgets for their logs, so that they read entries from disk."""

from random import Random

from msgspec.structs import replace

from kvstore.node.replication.replica import Replica
from tests.sim.world.cluster import Process


def draw_log_sizes(process: Process) -> None:
    """Most seeds have a budget of a few segments, or none, and hand over few committed entries at a time."""
    rng, node = Random(f"{process.cluster.world.seed}/kept log"), process.node
    segment_count, committed_bytes = rng.choice((0, 1, 3, 1000)), rng.choice((1, 2000, 1 << 19))
    if process.cluster.maintenance is not None:
        kept_bytes_max = segment_count * node.wal.segment_bytes
        node.maintenance._settings = replace(node.maintenance._settings, kept_bytes_max=kept_bytes_max)

    def limit(replica: Replica) -> None:
        replica.limits = replica.limits._replace(committed_bytes_max=committed_bytes)
        replica.core.settings = replace(replica.core.settings, committed_bytes_max=2 * committed_bytes)

    process.before_add.append(limit)
