"""The cluster at a glance: its state, its load, and the findings of `kvctl doctor`."""

from typing import Final, TypedDict

import msgspec

from kvstore.base.encoding.cluster_status import ClusterRow, NodeRow, ShardRow, single_nodes
from kvstore.base.runtime.promises import Promise, sleep, spawn
from kvstore.rules.access.grants import ADMIN
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.diagnosis import checks, links
from kvstore.service.diagnosis.disks import DiskUse, disk_uses
from kvstore.service.diagnosis.links import Matrix
from kvstore.service.diagnosis.load import ClusterLoad, cluster_load
from kvstore.service.diagnosis.samples import ClusterSample, Metrics, NodeScrape, RelayedMetrics
from kvstore.service.view.node_view import ClusterSurvey

FRESH_S: Final = 1.0
"""Callers share an overview for this long, so that the cost does not grow with their number."""
INTERVAL_S_MAX: Final = 10.0
"""An older sample is not compared with a new one. Two new ones are taken, `INTERVAL_S_MIN` apart."""
INTERVAL_S_MIN: Final = 0.2
_UNMEASURED: Final = NodeScrape(None, "it has sent no metrics to this node")


class FindingRow(TypedDict):
    """The result of one check. `state` is ok, warning or FAILED, and `next` suggests a remedy."""

    check: str
    state: str
    found: str
    next: str


class Overview(msgspec.Struct, frozen=True):
    """`load` covers the last `interval_s` seconds. The meta shard is the last of `shards`. `links` has
    the round trip in ms from each node to each peer, or null without a working link."""

    cluster: ClusterRow
    nodes: list[NodeRow]
    shards: list[ShardRow]
    interval_s: float
    load: ClusterLoad
    findings: list[FindingRow]
    links: Matrix
    disks: dict[str, DiskUse]


class Overviews:
    def __init__(self, backend: Backend) -> None:
        self._view = backend.view
        self._runtime = backend.runtime
        self._sample: ClusterSample | None = None
        self._latest: Promise[Overview] | None = None
        self._stale_at_s = 0.0

    async def current(self, context: Context) -> Overview:
        context.caller.use(ADMIN)
        if self._latest is None or self._runtime.now() >= self._stale_at_s:
            self._stale_at_s = float("inf")
            self._latest = spawn(self._renew())
        return await self._latest

    async def metrics(self, context: Context) -> dict[str, RelayedMetrics]:
        context.caller.use(ADMIN)
        measures = (await self._view.survey()).measures.items()
        return {node: RelayedMetrics(time_s=each.wall_s, series=list(each.series)) for node, each in measures}

    async def _renew(self) -> Overview:
        try:
            before = self._sample
            if before is None or self._runtime.now() - before.at_s > INTERVAL_S_MAX:
                before = _sample_of(await self._view.survey(), self._runtime.now())
                await sleep(self._runtime, INTERVAL_S_MIN)
            survey = await self._view.survey()
        finally:
            self._stale_at_s = self._runtime.now() + FRESH_S
        now = self._sample = _sample_of(survey, self._runtime.now())
        findings = [
            FindingRow(check=each.check, state=each.state, found=each.found, next=each.next)
            for each in checks.examine(before, now)
        ]
        interval_s = round(now.at_s - before.at_s, 3)
        return Overview(
            survey.cluster,
            survey.nodes,
            survey.shards,
            interval_s,
            cluster_load(before, now),
            findings,
            links.matrix(now),
            disk_uses(survey.measures),
        )


def _sample_of(survey: ClusterSurvey, at_s: float) -> ClusterSample:
    *shards, meta = survey.shards
    scrapes: dict[str, NodeScrape] = {node.id: _UNMEASURED for node in single_nodes(survey.nodes)}
    for node, measures in survey.measures.items():
        scrapes[node] = NodeScrape(Metrics(measures.series), clock_s=measures.wall_s)
    return ClusterSample(at_s, survey.cluster, survey.nodes, shards, scrapes, meta)
