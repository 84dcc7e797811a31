"""Samples a cluster for `doctor` and `top`: its status, and each node's metrics and clock."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING

from kvstore.base.config.addresses import split_address
from kvstore.base.http.single_request import request_once
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape

if TYPE_CHECKING:
    import ssl

    from kvstore.cli.global_settings import Settings
    from kvstore.client.blocking.client import Client

THREADS_MAX = 16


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
        return NodeScrape(Metrics.parse(response.body.decode()), clock_s=clock_s)
    except (OSError, ValueError) as error:
        return NodeScrape(None, str(error) or type(error).__name__)
