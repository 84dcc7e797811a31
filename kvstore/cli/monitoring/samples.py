"""What the cluster says of itself, and what each node does: its figures and its clock."""

from __future__ import annotations

import http.client
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.config.addresses import split_address

if TYPE_CHECKING:
    import ssl

    from kvstore.cli.global_settings import Settings
    from kvstore.client.blocking.client import Client

THREADS_MAX = 16
FIGURES_BYTES_MAX = 64 << 20


class Figures:
    """The metrics of one node at one moment."""

    def __init__(self, text: str) -> None:
        from prometheus_client.parser import text_string_to_metric_families

        self._samples: dict[str, list[tuple[Mapping[str, str], float]]] = {}
        for family in text_string_to_metric_families(text):
            for sample in family.samples:
                self._samples.setdefault(sample.name, []).append((sample.labels, sample.value))

    def of(self, name: str) -> list[tuple[Mapping[str, str], float]]:
        """All samples with their labels; none if the node's release does not have them."""
        return self._samples.get(name, [])

    def total(self, name: str) -> float:
        return sum(value for _, value in self.of(name))


def quantile(share: float, name: str, before: Figures, now: Figures) -> float | None:
    """A bound that `share` of what was observed between the two did not exceed. None: nothing was."""
    counts: dict[float, float] = {}
    for figures, sign in ((now, 1), (before, -1)):
        for labels, value in figures.of(f"{name}_bucket"):
            bound = float(labels["le"])
            counts[bound] = counts.get(bound, 0) + sign * value
    total = max(counts.values(), default=0)
    if total <= 0:
        return None
    return next(bound for bound in sorted(counts) if counts[bound] >= share * total)


class NodeSeen(NamedTuple):
    """A node as it answers from here."""

    figures: Figures | None
    """None: it could not be reached."""
    error: str = ""
    clock_s: float = 0.0
    """By how much its clock is ahead of ours, to a second or two."""


class Survey(NamedTuple):
    """One look at everything. The rows are those of the API."""

    at_s: float
    cluster: Mapping[str, Any]
    nodes: list[Mapping[str, Any]]
    shards: list[Mapping[str, Any]]
    seen: Mapping[str, NodeSeen]
    """By the nodes' ids."""
    meta: Mapping[str, Any] | None = None
    """The row of the meta shard, which is not among `shards`."""

    def figures(self) -> Iterable[tuple[str, Figures]]:
        """Of the nodes that could be reached."""
        return [(node, each.figures) for node, each in self.seen.items() if each.figures is not None]


def take(client: Client, settings: Settings) -> Survey:
    """Raises KvError if no node answers."""
    timeout_s = settings.timeout()
    tls, token = settings.tls(settings.endpoint_list()), settings.token()
    cluster = client.fetch("GET", "/v1/cluster")
    nodes = client.fetch("GET", "/v1/nodes")["nodes"]
    shards = client.fetch("GET", "/v1/shards")["shards"]
    meta = client.fetch("GET", "/v1/shards/meta")
    at_s = time.monotonic()
    with ThreadPoolExecutor(min(THREADS_MAX, len(nodes))) as threads:
        found = threads.map(lambda each: look_at(each["client"], timeout_s, tls, token), nodes)
        seen = {node["id"]: each for node, each in zip(nodes, found, strict=True)}
    return Survey(at_s, cluster, nodes, shards, seen, meta)


def look_at(
    address: str, timeout_s: float, tls: ssl.SSLContext | None = None, token: str | None = None
) -> NodeSeen:
    """Ask one node, and no other in its place."""
    try:
        host, port = split_address(address)
        if tls is None:
            connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
        else:
            connection = http.client.HTTPSConnection(host, port, timeout=timeout_s, context=tls)
    except ValueError as error:
        return NodeSeen(None, str(error))
    try:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        connection.request("GET", "/metrics", headers=headers)
        answer = connection.getresponse()
        text = answer.read(FIGURES_BYTES_MAX).decode()
        if answer.status != 200:
            return NodeSeen(None, f"answers {answer.status}")
        date = answer.headers.get("Date")
        clock_s = 0.0 if date is None else parsedate_to_datetime(date).timestamp() - time.time()  # noqa: TID251 - it is wall clocks that are compared
        return NodeSeen(Figures(text), clock_s=clock_s)
    except (OSError, http.client.HTTPException, ValueError) as error:
        return NodeSeen(None, str(error) or type(error).__name__)
    finally:
        connection.close()
