"""Makes a node apply slowly, while its log and its links are as quick as ever."""

from __future__ import annotations

from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from tests.sim.world.cluster import Process


def slow_down(process: Process, bytes_per_s: float) -> None:
    """Each replica applies one entry at a time, and first waits in proportion to its size."""
    host, due_at = process.node.host, dict[Replica, float]()

    def apply_slice(replica: Replica) -> bool:
        now = host.runtime.now()
        if not replica.committed:
            return Host._apply_slice(host, replica)
        if replica not in due_at:
            wait_s = len(replica.committed[0].payload) / bytes_per_s
            due_at[replica] = now + wait_s
            host.runtime.call_later(wait_s + 1e-4, host.mark_dirty, replica)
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
