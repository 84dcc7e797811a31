"""A sample of a cluster: its status, and each node's metrics and clock."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple, TypedDict

from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, ShardRow


class Metrics:
    """The metrics of one node at one moment."""

    def __init__(self, series: Iterable[tuple[str, Mapping[str, str], float]]) -> None:
        """`series` has the name, the labels and the value of each series."""
        self._samples: dict[str, list[tuple[Mapping[str, str], float]]] = {}
        for name, labels, value in series:
            self._samples.setdefault(name, []).append((labels, value))

    @staticmethod
    def parse(text: str) -> Metrics:
        """Reads the text format of Prometheus. Raises ValueError."""
        from prometheus_client.parser import text_string_to_metric_families

        families = text_string_to_metric_families(text)
        return Metrics(sample[:3] for family in families for sample in family.samples)

    def of(self, name: str) -> list[tuple[Mapping[str, str], float]]:
        """Returns (labels, value) of each series of a metric; empty if the node lacks the metric."""
        return self._samples.get(name, [])

    def of_core(self, node: str) -> Metrics | None:
        """Picks one node's part from the metrics of its machine. Returns None if it did not answer."""
        series = [
            (name, labels, value)
            for name, samples in self._samples.items()
            for labels, value in samples
            if labels.get("node") == node and name != "kv_core_up"
        ]
        return Metrics(series) if series else None

    def total(self, name: str) -> float:
        return sum(value for _, value in self.of(name))


def quantile(share: float, name: str, before: Metrics, now: Metrics) -> float | None:
    """Estimates a quantile of the histogram `name` over the time between two scrapes: returns the upper bound
    of the bucket that contains the quantile.

    Returns None if the histogram counted nothing in that time."""
    counts: dict[float, float] = {}
    for metrics, sign in ((now, 1), (before, -1)):
        for labels, value in metrics.of(f"{name}_bucket"):
            bound = float(labels["le"])
            counts[bound] = counts.get(bound, 0) + sign * value
    total = max(counts.values(), default=0)
    if total <= 0:
        return None
    return next(bound for bound in sorted(counts) if counts[bound] >= share * total)


class RelayedMetrics(TypedDict):
    """A node's Unix time, and the name, labels and value of the series that `doctor` and `top` read."""

    time_s: float
    series: list[tuple[str, dict[str, str], float]]


class NodeScrape(NamedTuple):
    """The result of scraping one node."""

    metrics: Metrics | None
    error: str = ""
    """Why the node could not be scraped. It then has metrics only if another node has relayed them."""
    clock_s: float = 0.0
    """How far the node's clock is ahead of a common reference, accurate to a second or two."""


class ClusterSample(NamedTuple):
    """The cluster at one moment."""

    at_s: float
    cluster: ClusterRow
    nodes: list[NodeRow]
    shards: list[ShardRow]
    scrapes: Mapping[str, NodeScrape]
    """The result of scraping each of the `single_nodes`, by its id."""
    meta: ShardRow | None = None
    """The status of the meta shard, which stores the cluster's own state and is not among `shards`."""

    def metrics(self) -> Iterable[tuple[str, Metrics]]:
        """Returns (node id, metrics) of the nodes that could be scraped."""
        return [(node, each.metrics) for node, each in self.scrapes.items() if each.metrics is not None]
