"""Samples a cluster for `doctor` and `top`: its status, and each node's metrics and clock."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime
from functools import partial
from typing import TYPE_CHECKING

from kvstore.base.config.addresses import split_address
from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, ShardRow, decode_status, single_nodes
from kvstore.base.http.single_request import request_once
from kvstore.client.transport.resolver import Resolver
from kvstore.errors import KvError
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape, RelayedMetrics

if TYPE_CHECKING:
    import ssl

    from kvstore.cli.global_settings import Settings
    from kvstore.client.blocking.client import Client

THREADS_MAX = 16

look_up = partial(Resolver().addresses, is_fresh=False)
"""Gives up on a silent name at the timeout. The look-up goes on, and the next request joins it."""


def take(client: Client, settings: Settings, before: ClusterSample | None = None) -> ClusterSample:
    """Fetches the cluster's status and every node's metrics. Raises KvError if no node answers.

    The metrics of a node that cannot be scraped come through the endpoint. If they did in `before`, the node
    is not tried again, because each try may last until the timeout."""
    relayed = (
        {node: error for node, _ in before.metrics() if (error := before.scrapes[node].error)}
        if before
        else {}
    )
    timeout_s = settings.timeout()
    tls, token = settings.tls(settings.endpoint_list()), settings.token()
    cluster = decode_status(client.fetch("GET", "/v1/cluster"), ClusterRow)
    nodes = decode_status(client.fetch("GET", "/v1/nodes")["nodes"], list[NodeRow])
    shards = decode_status(client.fetch("GET", "/v1/shards")["shards"], list[ShardRow])
    meta = decode_status(client.fetch("GET", "/v1/shards/meta"), ShardRow)
    at_s = time.monotonic()

    def of_machine(machine: NodeRow) -> NodeScrape:
        if machine.id in relayed:
            return NodeScrape(None, relayed[machine.id])
        return scrape(_address_of(machine), timeout_s, tls, token)

    with ThreadPoolExecutor(min(THREADS_MAX, len(nodes))) as threads:
        found = threads.map(of_machine, nodes)
        # Before the scrapes have failed, because rates need all metrics from the time `at_s`.
        may_fail = before is None or any(each.error for each in before.scrapes.values())
        through_endpoint = _relayed(client) if may_fail else {}
        scrapes = dict(part for pair in zip(nodes, found, strict=True) for part in by_node(*pair))
    for node, each in scrapes.items():
        if each.metrics is None and node in through_endpoint:
            scrapes[node] = through_endpoint[node]._replace(error=each.error)
    return ClusterSample(at_s, cluster, nodes, shards, scrapes, meta)


def _relayed(client: Client) -> dict[str, NodeScrape]:
    """The metrics of all nodes, as the endpoint has fetched them. Empty if that fails too."""
    asked_s = time.time()  # noqa: TID251 - wall clocks are compared
    try:
        found = decode_status(client.fetch("GET", "/v1/overview/metrics")["nodes"], dict[str, RelayedMetrics])
    except KvError:
        return {}
    return {
        node: NodeScrape(Metrics(each["series"]), clock_s=each["time_s"] - asked_s)
        for node, each in found.items()
    }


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
        response = request_once(
            split_address(address), "/metrics", timeout_s, tls=tls, token=token, look_up=look_up
        )
        if response.status != 200:
            return NodeScrape(None, f"answers {response.status}")
        date = response.headers.get("Date")
        clock_s = 0.0 if date is None else parsedate_to_datetime(date).timestamp() - time.time()  # noqa: TID251 - wall clocks are compared
        return NodeScrape(Metrics.parse(response.body.decode()), clock_s=clock_s)
    except (OSError, ValueError) as error:
        return NodeScrape(None, str(error) or type(error).__name__)
