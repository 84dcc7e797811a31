"""Measures how much more three machines carry with `--cores 4` than with `--cores 1`:

    python -m tests.bench.cores [--cores 1,4] [--seconds 10]

As in `scaling.py`, every node process gets the same small share of a real core, which stands for one core of
its machine. That needs root and the cgroup controller `cpu`. The load is half puts and half gets, with the
same number of callers for each node. They use the Python client, which goes straight to each shard's leader,
and then only the machines' shared addresses, as plain HTTP clients do.

The exit code is 1 if the routing client gains less than `--mark` from the first row to the last.
"""

import argparse
import asyncio
import sys
import tempfile
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

from chaos.targets.local import LocalCluster
from kvstore.base.config.auto_shards import shards_for
from kvstore.client import AsyncClient
from tests.bench.foreground import Foreground
from tests.bench.scaling import CALLERS_AT_QUOTA, quotas, rate_at_most, rate_of

MACHINES = 3


async def rate_at_shared_addresses(cluster: LocalCluster, seconds: float) -> float:
    """Each caller has its own client, because the kernel spreads connections over the cores, not requests."""
    addresses, loads = list(cluster.client.values()), []
    async with AsyncExitStack() as stack:
        for number in range(CALLERS_AT_QUOTA * len(cluster.node_pids())):
            client = AsyncClient(addresses[number % MACHINES], direct=False, timeout=30)
            loads.append(Foreground(await stack.enter_async_context(client), 1, float("inf"), seed=number))
        return await rate_of(loads, seconds)


async def measure(cluster: LocalCluster, seconds: float) -> list[float]:
    pids = cluster.node_pids()
    with quotas(cluster):
        async with AsyncClient(*cluster.client.values(), timeout=30) as client:
            row = [await rate_at_most(cluster, client, seconds)]
        row.append(await rate_at_shared_addresses(cluster, seconds))
        assert cluster.node_pids() == pids, "a node was restarted, and so ran without its quota"
    return row


def placement_of(cluster: LocalCluster) -> str:
    rows = cluster.get("n1", "/v1/shards")["shards"]
    led = Counter(row["leader"] for row in rows)
    held = Counter(each["node"] for row in rows for each in row["replicas"])
    return " ".join(f"{led[node]}/{held[node]}" for node in sorted(cluster.node_pids()))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.cores")
    parser.add_argument("--cores", default="1,4")
    parser.add_argument("--shards", type=int, help="by default what `shards: auto` gives each cluster")
    parser.add_argument("--seconds", type=float, default=10.0)
    parser.add_argument("--mark", type=float, default=2.5)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    print(f"cores shards {'ops/s, routing':>16} {'shared addresses':>16}  leaders/replicas of each node")
    first: list[float] = []
    for cores in map(int, options.cores.split(",")):
        shards = options.shards or shards_for(MACHINES * cores, 3)
        # By default the balancer leaves a leader in place for a while after its transfer.
        settings = {"placement": {"transfer_s": 2}}
        with (
            tempfile.TemporaryDirectory(dir=options.directory) as place,
            LocalCluster(Path(place), MACHINES, shards, settings, cores=cores) as cluster,
        ):
            cluster.start()
            cluster.wait_for_cores(300, rest_s=12)
            placement = placement_of(cluster)
            row = asyncio.run(measure(cluster, options.seconds))
        first = first or row
        cells = (f"{value:>9.0f} ({value / base:4.2f})" for value, base in zip(row, first, strict=True))
        print(f"{cores:>5} {shards:>6}", *cells, "", placement, flush=True)
    is_met = row[0] >= options.mark * first[0]
    print(f"the mark of {options.mark:g} is {'met' if is_met else 'missed'}")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
