"""Samples a cluster for `doctor` and `top`: its status, and each node's metrics and clock."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.config.addresses import split_address
from kvstore.http.single_request import request_once

if TYPE_CHECKING:
    import ssl

    from kvstore.cli.global_settings import Settings
    from kvstore.client.blocking.client import Client

THREADS_MAX = 16


class Metrics:
    """The metrics of one node at one moment."""

    def __init__(self, text: str) -> None:
        from prometheus_client.parser import text_string_to_metric_families

        self._samples: dict[str, list[tuple[Mapping[str, str], float]]] = {}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                self._samples.setdefault(sample.name, []).append((sample.labels, sample.value))

    def of(self, name: str) -> list[tuple[Mapping[str, str], float]]:
        """Returns (labels, value) of each series of a metric; empty if the node lacks the metric."""
        return self._samples.get(name, [])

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


class NodeScrape(NamedTuple):
    """The result of scraping one node from this machine."""

    metrics: Metrics | None
    """None if the node could not be scraped; `error` then has the reason."""
    error: str = ""
    clock_s: float = 0.0
    """How far the node's clock is ahead of this machine's, accurate to a second or two."""


class ClusterSample(NamedTuple):
    """The cluster at one moment. `cluster`, `nodes` and `shards` are as the admin API returns them."""

    at_s: float
    cluster: Mapping[str, Any]
    nodes: list[Mapping[str, Any]]
    shards: list[Mapping[str, Any]]
    scrapes: Mapping[str, NodeScrape]
    """The result of scraping each node, by node id."""
    meta: Mapping[str, Any] | None = None
    """The status of the meta shard, which stores the cluster's own state and is not among `shards`."""

    def metrics(self) -> Iterable[tuple[str, Metrics]]:
        """Returns (node id, metrics) of the nodes that could be scraped."""
        return [(node, each.metrics) for node, each in self.scrapes.items() if each.metrics is not None]


def take(client: Client, settings: Settings) -> ClusterSample:
    """Fetches the cluster's status and scrapes every node. Raises KvError if no node answers."""
    timeout_s = settings.timeout()
    tls, token = settings.tls(settings.endpoint_list()), settings.token()
    cluster = client.fetch("GET", "/v1/cluster")
    nodes = client.fetch("GET", "/v1/nodes")["nodes"]
    shards = client.fetch("GET", "/v1/shards")["shards"]
    meta = client.fetch("GET", "/v1/shards/meta")
    at_s = time.monotonic()
    with ThreadPoolExecutor(min(THREADS_MAX, len(nodes))) as threads:
        found = threads.map(lambda each: scrape(each["client"], timeout_s, tls, token), nodes)
        scrapes = {node["id"]: each for node, each in zip(nodes, found, strict=True)}
    return ClusterSample(at_s, cluster, nodes, shards, scrapes, meta)


def scrape(
    address: str, timeout_s: float, tls: ssl.SSLContext | None = None, token: str | None = None
) -> NodeScrape:
    """Fetches `/metrics` from exactly this node. Avoids `Client`, which could fail over to another node."""
    try:
        response = request_once(split_address(address), "/metrics", timeout_s, tls=tls, token=token)
        if response.status != 200:
            return NodeScrape(None, f"answers {response.status}")
        date = response.headers.get("Date")
        clock_s = 0.0 if date is None else parsedate_to_datetime(date).timestamp() - time.time()  # noqa: TID251 - wall clocks are compared
        return NodeScrape(Metrics(response.body.decode()), clock_s=clock_s)
    except (OSError, ValueError) as error:
        return NodeScrape(None, str(error) or type(error).__name__)
