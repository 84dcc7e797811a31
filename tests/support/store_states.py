"""Puts a `LiveCluster` into a state in which it refuses requests, until the end of a `with` block."""

from contextlib import contextmanager

from kvstore.backup.switchover import SOURCE
from tests.sim.runs.bad_day.full_disks import leave_free

NOTICE_S = 1.5


@contextmanager
def full(cluster):
    sim = cluster._sim

    def leave(free_bytes):
        cluster._call(lambda: [leave_free(sim, name, free_bytes) for name in cluster.names])
        cluster.advance(NOTICE_S)

    leave(sim.config.storage.free_bytes_min * 3 // 4)
    yield
    leave(1 << 40)


@contextmanager
def closed(cluster):
    """By a switchover, which is cancelled at the end."""
    own = cluster.ask("GET", SOURCE)
    step = {"source_id": own["id"], "number": own["number"], "target_id": "5" * 32, "target": "lyon"}
    cluster.ask("POST", SOURCE, step | {"step": "close"})
    yield
    cluster.ask("POST", SOURCE, step | {"step": "reopen"})
