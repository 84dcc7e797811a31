"""metrics.md: from the families that a node with all its ports, and a gateway, register."""

from kvstore.gateway.monitoring.metrics import GatewayMetrics, WorkerMetrics
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.protocol import export_connections
from kvstore.ports.redis.resp.port import RedisPort
from tests.reference.markdown import codes, page, paragraph, prose, table
from tests.support.api_node import ApiNode

INTRODUCTION = """A node exports these metrics for Prometheus at `/metrics` of its client port, and
the gateway at `/metrics` of its admin address. Both add the standard `process_…` metrics. Each node counts
only its own work; [with several cores](../operations/resize.md#use-several-cores), every series has the
label `node`. A histogram has the series `_bucket`, `_sum` and `_count`.
[Monitor a cluster](../operations/monitor.md) says what to alert on."""
GROUPS = {
    "Requests": "kv_http_ kv_requests_ kv_request_budget_ kv_lock_ kv_waiting_ kv_tls_ kv_largest_",
    "Watches": "kv_watch_",
    "Continuous backups and mirrors": "kv_change_reader_ kv_follower_ kv_standby kv_write_barrier",
    "Transactions": "kv_txn_",
    "Shards and replicas": "kv_shards kv_replication kv_keys kv_quarantined_ kv_state_hash_",
    "Raft and peers": "kv_raft_ kv_commit_ kv_apply_ kv_peer_",
    "Disk": "kv_wal_ kv_storage_ kv_tablet_ kv_scrub_ kv_disk_ kv_history_ kv_slow_read_ kv_read_ahead_",
    "Work queues": "kv_queue_",
    "Quotas": "kv_quota_",
    "The node's process": (
        "kv_event_loop_ kv_gc_ kv_build_ kv_interpreter_ kv_certificate_ kv_core_ kv_setting_ kv_stderr_"
    ),
    "Rate limits and shared caches": "kv_limit_ kv_cache_",
    "The etcd port": "kv_etcd_",
    "The Redis port": "kv_redis_",
    "The gateway": "kvgateway_",
}
"""The beginnings of the names under each heading."""


def write():
    rest, blocks = families(), []
    for title, beginnings in GROUPS.items():
        members = [each for each in rest if each.name.startswith(tuple(beginnings.split()))]
        rest = [each for each in rest if each not in members]
        rows = ((f"`{each.name}`", each.kind, codes(each.label_names), prose(each.help)) for each in members)
        blocks += [f"## {title}", table(("metric", "type", "labels", "meaning"), rows)]
    assert not rest, f"GROUPS has no heading for {rest[0].name}"
    return page("Metrics", paragraph(INTRODUCTION), *blocks)


def families():
    node = ApiNode()
    backend = node.api.service.backend
    metrics = backend.metrics
    for name, port in (
        ("etcd", lambda: EtcdPort(node.etcd.service)),
        ("Redis", lambda: RedisPort(backend, node.redis.service)),
    ):
        port()
        export_connections(None, metrics, name)
    return [*metrics.families, *GatewayMetrics().families, *WorkerMetrics().families]
