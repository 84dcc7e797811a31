"""Makes a node apply slowly, while its log and its links are as quick as ever."""

from collections.abc import Callable
from unittest.mock import patch

from kvstore.node.flow.write_queue import WriteQueues
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from tests.sim.world.cluster import Process

SLICE_S = 0.04

without_write_queues = patch.object(WriteQueues, "takes", lambda *_: False)
"""For a test whose puts stand for writes that pass the queue, so that their whole backlog is in the log."""


def slow_down(
    process: Process, bytes_per_s: float, shard: int | None = None, size_of: Callable[[bytes], int] = len
) -> None:
    """Each replica, or that of `shard`, applies one entry at a time, in slices that last as its size asks."""
    host, due_at = process.node.host, dict[Replica, float]()

    def work_on(replica: Replica) -> None:
        if (left_s := due_at.get(replica, 0.0) - host.runtime.now()) > 0:
            host.runtime.call_later(min(left_s + 1e-4, SLICE_S), work_on, replica)
        else:
            host.mark_dirty(replica)

    def apply_slice(replica: Replica) -> bool:
        now = host.runtime.now()
        if not replica.committed or shard not in (None, replica.shard):
            return Host._apply_slice(host, replica)
        if replica not in due_at:
            due_at[replica] = now + size_of(replica.committed[0].payload) / bytes_per_s
            work_on(replica)
        if now < due_at[replica]:
            return False
        limits, applied = replica.limits, replica.machine.applied
        replica.limits = limits._replace(apply_bytes_max=1)
        has_more = Host._apply_slice(host, replica)
        replica.limits = limits
        if replica.machine.applied > applied:
            del due_at[replica]
        return has_more

    host._apply_slice = apply_slice


def recover(process: Process) -> None:
    host = process.node.host
    vars(host).pop("_apply_slice", None)
    for replica in process.replicas():
        process.runtime.call_soon(host.mark_dirty, replica)
