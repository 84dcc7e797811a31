"""`kvctl doctor` for a simulated cluster. Of the metrics it sees only those about peers."""

import json
from typing import Any

from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, ShardRow, decode_status
from kvstore.node.telemetry.metrics import NodeMetrics
from kvstore.server.scrape import fill_peers
from kvstore.service.diagnosis import checks
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape
from kvstore.types import NodeId
from tests.sim.world.cluster import Process, SimCluster


def findings(now: ClusterSample) -> dict[str, checks.Finding]:
    return {each.check: each for each in checks.examine(now, now)}


def sample(cluster: SimCluster, via: NodeId) -> ClusterSample:
    whole, nodes, shards = (_get(cluster, via, f"/v1/{path}") for path in ("cluster", "nodes", "shards"))
    scrapes = {name: NodeScrape(scrape(each)) for name, each in cluster.processes.items() if not each.is_hung}
    rows = decode_status(nodes["nodes"], list[NodeRow]), decode_status(shards["shards"], list[ShardRow])
    return ClusterSample(0.0, decode_status(whole, ClusterRow), *rows, scrapes)


def scrape(process: Process) -> Metrics:
    metrics = NodeMetrics(node=process.name)
    fill_peers(metrics, process.node)
    names = {*checks.METRICS, "kv_build_info", "kv_peer_up", "kv_raft_live_voters"}
    return Metrics(each[:3] for each in metrics.select(names))


def _get(cluster: SimCluster, via: NodeId, path: str) -> Any:
    answers = []
    cluster.request(via, "GET", path, {}, b"", answers.append)
    assert cluster.world.run_while(lambda: not answers, 7.0), f"{via} does not answer {path}"
    return json.loads(answers[0].body)
