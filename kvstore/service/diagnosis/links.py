"""The links between the nodes. They are read from each node's own metrics, because one node alone cannot tell
a dead peer from a broken link."""

from typing import Final

from kvstore.base.encoding.cluster_status import single_nodes
from kvstore.service.diagnosis.samples import ClusterSample

METRICS: Final = ("kv_peer_link_up", "kv_peer_round_trip_min_seconds")

type Matrix = dict[str, dict[str, float | None]]
"""The round trip in ms from each node to each of its peers, or None without a working link. Nodes that are
not measured have no row."""


def matrix(sample: ClusterSample) -> Matrix:
    rows: Matrix = {}
    for node, metrics in sample.metrics():
        times_ms = {of["peer"]: round(s * 1000, 2) for of, s in metrics.of("kv_peer_round_trip_min_seconds")}
        for of, is_up in metrics.of("kv_peer_link_up"):
            rows.setdefault(node, {})[of["peer"]] = times_ms.get(of["peer"]) if is_up else None
    return rows


def running(sample: ClusterSample) -> set[str]:
    """The nodes that are running: those that we could reach ourselves, or that any node is connected to."""
    found: set[str] = {each.id for each in single_nodes(sample.nodes) if each.up}
    for _, metrics in sample.metrics():
        # Go by the node id in the metrics, because a new node may answer at the address of a dead one.
        found.update(of.get("node", "") for of, _ in metrics.of("kv_build_info"))
        found.update(of["peer"] for of, is_up in metrics.of("kv_peer_link_up") if is_up)
    return found


def broken(sample: ClusterSample) -> set[tuple[str, str]]:
    """The pairs of running nodes whose link fails in some direction."""
    up = running(sample)
    pairs = [(node, peer) for node, row in matrix(sample).items() for peer in row if row[peer] is None]
    pairs += [(sample.cluster.node, each.id) for each in single_nodes(sample.nodes) if not each.up]
    return {(min(pair), max(pair)) for pair in pairs if up.issuperset(pair)}


def better_witness(sample: ClusterSample) -> str | None:
    """Finds a better node to ask for the cluster's status, if the node that was asked reports running nodes
    as down. Returns the client address of the node with the most working links, or None if there is no need
    or no such node."""
    nodes, up = single_nodes(sample.nodes), running(sample)
    if all(each.up or each.id not in up for each in nodes):
        return None
    counts = {
        node: sum(ms is not None for ms in row.values())
        for node, row in matrix(sample).items()
        if not sample.scrapes[node].error
    }
    best = max(nodes, key=lambda each: counts.get(each.id, 0))
    return best.client if counts.get(best.id) else None
