"""The load on a node and on the cluster in the time between two samples."""

from typing import Final, TypedDict

from kvstore.service.diagnosis.samples import ClusterSample, Metrics, quantile
from kvstore.types import by_machine

OPERATIONS: Final = "kv_requests_total"
LATENCY: Final = "kv_http_request_duration_seconds"
METRICS: Final = (
    OPERATIONS,
    LATENCY,
    "kv_etcd_call_duration_seconds",
    "kv_redis_commands_total",
    "kv_disk_free_bytes",
    "kv_wal_fsync_duration_seconds",
    "process_cpu_seconds_total",
    "process_resident_memory_bytes",
)
"""The metrics that this module reads."""
_COUNTERS: Final = (OPERATIONS, "kv_etcd_call_duration_seconds_count", "kv_redis_commands_total")
"""Together they count the operations of all ports."""


class NodeLoad(TypedDict):
    """A quantile is the upper bound of its histogram bucket. It is null if nothing was measured, or if it
    exceeds the highest bucket."""

    operations_per_s: float
    request_p99_ms: float | None
    sync_p99_ms: float | None
    processor_percent: int
    memory_bytes: int
    disk_free_bytes: int


class ClusterLoad(TypedDict):
    """The load on the nodes that are in both samples: on all together, and on each machine."""

    operations_per_s: float
    request_p50_ms: float | None
    request_p99_ms: float | None
    nodes: dict[str, NodeLoad]


def node_load(before: Metrics, now: Metrics, passed_s: float) -> NodeLoad:
    def rate(name: str) -> float:
        # A restart resets the node's counters, which would give a negative rate.
        return max(0.0, now.total(name) - before.total(name)) / passed_s

    return NodeLoad(
        operations_per_s=round(sum(map(rate, _COUNTERS)), 1),
        request_p99_ms=_milliseconds(quantile(0.99, LATENCY, before, now)),
        sync_p99_ms=_milliseconds(quantile(0.99, "kv_wal_fsync_duration_seconds", before, now)),
        processor_percent=round(100 * rate("process_cpu_seconds_total")),
        memory_bytes=int(now.total("process_resident_memory_bytes")),
        disk_free_bytes=int(now.total("kv_disk_free_bytes")),
    )


def machine_load(cores: list[NodeLoad]) -> NodeLoad:
    """Combines the load of a machine's cores. The quantiles are those of the slowest core, and their shared
    disk counts once."""
    return NodeLoad(
        operations_per_s=round(sum(each["operations_per_s"] for each in cores), 1),
        request_p99_ms=max(filter(None, (each["request_p99_ms"] for each in cores)), default=None),
        sync_p99_ms=max(filter(None, (each["sync_p99_ms"] for each in cores)), default=None),
        processor_percent=sum(each["processor_percent"] for each in cores),
        memory_bytes=sum(each["memory_bytes"] for each in cores),
        disk_free_bytes=min(each["disk_free_bytes"] for each in cores),
    )


def cluster_load(before: ClusterSample, now: ClusterSample) -> ClusterLoad:
    earlier = dict(before.metrics())
    pairs = {node: (earlier[node], metrics) for node, metrics in now.metrics() if node in earlier}
    nodes = {node: node_load(*pair, now.at_s - before.at_s) for node, pair in pairs.items()}
    # Leave out the histograms of nodes that have restarted, whose counts would be negative.
    steady = [pair for pair in pairs.values() if pair[1].total(OPERATIONS) >= pair[0].total(OPERATIONS)]
    name = f"{LATENCY}_bucket"
    first, last = (Metrics((name, *each) for pair in steady for each in pair[at].of(name)) for at in (0, 1))
    return ClusterLoad(
        operations_per_s=round(sum(each["operations_per_s"] for each in nodes.values()), 1),
        request_p50_ms=_milliseconds(quantile(0.5, LATENCY, first, last)),
        request_p99_ms=_milliseconds(quantile(0.99, LATENCY, first, last)),
        nodes={
            machine: machine_load([nodes[each] for each in cores])
            for machine, cores in by_machine(nodes).items()
        },
    )


def _milliseconds(seconds: float | None) -> float | None:
    return None if seconds is None or seconds == float("inf") else round(seconds * 1000, 3)
