"""Measures whether more nodes carry more load, on a machine that has fewer cores than nodes:

    python -m tests.bench.scaling [--nodes 3,6,12] [--rate 25] [--seconds 10] [--quota]

Total throughput says nothing there. So each node is offered the same load, half puts and half gets from a
client that routes by shard, and the result is the processor time of the busiest node divided by the
operations of the whole cluster. If the cluster scales, that falls as 1 / nodes. It is measured with and
without the cost of an idle node, and again while every node follows a rate limit policy.

`--quota` also limits each node to the same small share of a core, and measures how many operations the
cluster then completes. That needs root and the cgroup controller `cpu`.
"""

import argparse
import asyncio
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from chaos.targets.local import LocalCluster
from kvstore.base.config.auto_shards import shards_for
from kvstore.client import AsyncClient
from tests.bench.foreground import Foreground
from tests.bench.processes import cpu_s

CALLERS_PER_NODE = 4
CALLERS_AT_QUOTA = 16
"""For each node: enough to keep it busy."""
QUOTA_US, PERIOD_US = 1_000, 14_000
"""The smallest quota that Linux allows, in a period short enough to cause no election. Twelve nodes together
get less than one core."""


class Cost(NamedTuple):
    """Microseconds of the busiest node's processor time for each operation of the cluster."""

    whole: float
    beyond_idle: float


async def cores_used(cluster: LocalCluster, seconds: float) -> list[float]:
    before, begun = [cpu_s(cluster.pid(name)) for name in cluster.names], time.monotonic()
    await asyncio.sleep(seconds)
    after, took_s = [cpu_s(cluster.pid(name)) for name in cluster.names], time.monotonic() - begun
    return [(later - earlier) / took_s for earlier, later in zip(before, after, strict=True)]


async def cost(cluster: LocalCluster, client: AsyncClient, options: argparse.Namespace) -> Cost:
    nodes = len(cluster.names)
    await asyncio.sleep(2.0)
    idle = await cores_used(cluster, options.seconds / 2)
    load = Foreground(client, CALLERS_PER_NODE * nodes, options.rate * nodes)
    await asyncio.sleep(2.0)
    load.take()
    busy = await cores_used(cluster, options.seconds)
    rate = len(load.take()) / options.seconds
    await load.end()
    assert rate > 0.95 * options.rate * nodes, f"only {rate:.0f} operations a second: lower --rate"
    beyond = [used - rest for used, rest in zip(busy, idle, strict=True)]
    return Cost(1e6 * max(busy) / rate, 1e6 * max(beyond) / rate)


async def follow_a_policy(cluster: LocalCluster, client: AsyncClient) -> None:
    """A node follows the policies from its first check on."""
    await client.fetch("PUT", "/v1/limits/policies/by-user", {"by": "user", "rate": 100, "period": "second"})
    for address in cluster.client.values():
        async with AsyncClient(address, direct=False, timeout=30) as one:
            await one.fetch("POST", "/v1/limits/check", {"user": "ann"})


@contextmanager
def quotas(cluster: LocalCluster) -> Iterator[None]:
    is_v1 = Path("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists()
    root = Path("/sys/fs/cgroup/cpu" if is_v1 else "/sys/fs/cgroup")
    v1 = {"cpu.cfs_period_us": PERIOD_US, "cpu.cfs_quota_us": QUOTA_US}
    limits = v1 if is_v1 else {"cpu.max": f"{QUOTA_US} {PERIOD_US}"}
    groups = {root / f"kvstore-bench-{os.getpid()}-{name}": pid for name, pid in cluster.node_pids().items()}
    try:
        for group, pid in groups.items():
            group.mkdir()
            for name, value in {**limits, "cgroup.procs": pid}.items():
                (group / name).write_text(str(value))
        yield
    finally:
        for name in cluster.names:
            cluster.kill(name)
        for group in filter(Path.exists, groups):
            group.rmdir()


async def rate_at_most(cluster: LocalCluster, client: AsyncClient, seconds: float) -> float:
    load = Foreground(client, CALLERS_AT_QUOTA * len(cluster.node_pids()), float("inf"))
    return await rate_of([load], seconds)


async def rate_of(loads: list[Foreground], seconds: float) -> float:
    await asyncio.sleep(2.0)
    for load in loads:
        load.take()
    await asyncio.sleep(seconds)
    rate = sum(len(load.take()) for load in loads) / seconds
    await asyncio.gather(*(load.end() for load in loads))
    return rate


async def measure(cluster: LocalCluster, options: argparse.Namespace) -> list[float]:
    async with AsyncClient(*cluster.client.values(), timeout=30) as client:
        row = [*await cost(cluster, client, options)]
        await follow_a_policy(cluster, client)
        row += await cost(cluster, client, options)
        if options.quota:
            with quotas(cluster):
                row.append(await rate_at_most(cluster, client, options.seconds))
    return row


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.scaling")
    parser.add_argument("--nodes", default="3,6,12")
    parser.add_argument("--shards", type=int, help="by default what `shards: auto` gives each cluster")
    parser.add_argument("--rate", type=float, default=25.0, help="operations per second and node")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--quota", action="store_true")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    titles = ["us/op", "beyond idle", "with a policy", "beyond idle"] + ["ops/s at quota"] * options.quota
    print("nodes shards", *(f"{title:>16}" for title in titles))
    first: list[float] = []
    for nodes in map(int, options.nodes.split(",")):
        shards = options.shards or shards_for(nodes, 3)
        with (
            tempfile.TemporaryDirectory(dir=options.directory) as place,
            LocalCluster(Path(place), nodes, shards) as cluster,
        ):
            cluster.start()
            cluster.wait_until_served(120)
            row = asyncio.run(measure(cluster, options))
        first = first or row
        cells = (f"{value:>9.0f} ({value / base:4.2f})" for value, base in zip(row, first, strict=True))
        print(f"{nodes:>5} {shards:>6}", *cells, flush=True)


if __name__ == "__main__":
    main()
