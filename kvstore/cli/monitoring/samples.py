"""Samples a cluster for `doctor` and `top`: its status, and each node's metrics and clock."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING

from kvstore.base.config.addresses import split_address
from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, ShardRow, decode_status, single_nodes
from kvstore.base.http.single_request import request_once
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape

if TYPE_CHECKING:
    import ssl

    from kvstore.cli.global_settings import Settings
    from kvstore.client.blocking.client import Client

THREADS_MAX = 16


def take(client: Client, settings: Settings) -> ClusterSample:
    """Fetches the cluster's status and scrapes every machine. Raises KvError if no node answers."""
    timeout_s = settings.timeout()
    tls, token = settings.tls(settings.endpoint_list()), settings.token()
    cluster = decode_status(client.fetch("GET", "/v1/cluster"), ClusterRow)
    nodes = decode_status(client.fetch("GET", "/v1/nodes")["nodes"], list[NodeRow])
    shards = decode_status(client.fetch("GET", "/v1/shards")["shards"], list[ShardRow])
    meta = decode_status(client.fetch("GET", "/v1/shards/meta"), ShardRow)
    at_s = time.monotonic()
    with ThreadPoolExecutor(min(THREADS_MAX, len(nodes))) as threads:
        found = threads.map(lambda each: scrape(_address_of(each), timeout_s, tls, token), nodes)
        scrapes = dict(part for pair in zip(nodes, found, strict=True) for part in by_node(*pair))
    return ClusterSample(at_s, cluster, nodes, shards, scrapes, meta)


def _address_of(machine: NodeRow) -> str:
    """Returns the address to scrape. That is normally the address that the machine's cores share. If some
    core is down, it is a live core's own address, because a hanging core still gets connections to the shared
    address."""
    cores = machine.cores or []
    up = [each for each in cores if each.up]
    return (up[0] if 0 < len(up) < len(cores) else machine).client


def by_node(machine: NodeRow, found: NodeScrape) -> Iterator[tuple[str, NodeScrape]]:
    """Divides the scrape of a machine among its nodes."""
    for node in (each.id for each in single_nodes([machine])):
        if found.metrics is None or (node == machine.id and not found.metrics.of("kv_core_up")):
            yield node, found
        elif metrics := found.metrics.of_core(node):
            yield node, found._replace(metrics=metrics)
        else:
            yield node, NodeScrape(None, "it is missing from its machine's metrics")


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
