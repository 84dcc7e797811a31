"""Complete answers of the status routes, for tests that care about a few fields."""

from typing import Any

from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, ShardRow, decode_status
from kvstore.service.diagnosis.samples import ClusterSample, NodeScrape

type Fields = dict[str, Any]

# These have only the required fields. Add none: a new field must have a default.
CLUSTER: Fields = {
    "name": "test", "id": "c1", "meta_leader": "n1", "health": "ok", "shards_without_leader": [], "shards": 1,
    "nodes": 2, "nodes_down": [], "replication": 2, "node": "n1",
}  # fmt: skip
NODE: Fields = {"id": "n1", "client": "", "peer": "", "host": "", "zone": "", "weight": 1.0, "up": True}
SHARD: Fields = {"id": 0, "start": "", "end": "", "leader": "n1", "term": 1, "replicas": []}


def node_row(fields: Fields) -> NodeRow:
    return decode_status(NODE | fields, NodeRow)


def shard_row(fields: Fields) -> ShardRow:
    return decode_status(SHARD | fields, ShardRow)


def sample_of(
    at_s: float, cluster: Fields, nodes: list[Fields], shards: list[Fields], scrapes: dict[str, NodeScrape]
) -> ClusterSample:
    whole = decode_status(CLUSTER | cluster, ClusterRow)
    return ClusterSample(at_s, whole, [*map(node_row, nodes)], [*map(shard_row, shards)], scrapes)
