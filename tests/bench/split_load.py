"""Measures the latency of calls while a large shard splits:

    python -m tests.bench.split_load [--keys 1000000] [--seconds 20] [--rate 100]

Three nodes have two shards, and the keys are loaded into the first. Two groups of callers read and write at a
steady rate, one in each shard: first for `--seconds`, then until the cluster has four shards.
"""

import argparse
import asyncio
import tempfile
import time
from itertools import count, islice
from pathlib import Path

from chaos.targets.local import LocalCluster
from kvstore.client import AsyncClient, Client
from kvstore.core.placement import ShardMap
from tests.bench.foreground import SMALL_KEYS, Foreground, report, wait_for_rest

BATCH = 500
CLIENTS = 4
SPLIT_S_MAX = 1800.0


def keys_of(shard: int, name: str, wanted: int) -> list[str]:
    shard_map, keys = ShardMap(2), (f"{name}-{number:012d}" for number in count())
    return list(islice((key for key in keys if shard_map.shard_of(key.encode()) == shard), wanted))


def fill(cluster: LocalCluster, keys: list[str]) -> None:
    with Client(*cluster.client.values(), timeout=30.0) as kv:
        for first in range(0, len(keys), BATCH):
            with kv.batch() as batch:
                for key in keys[first : first + BATCH]:
                    batch.put(key, b"v" * 84)


async def split(cluster: LocalCluster, client: AsyncClient) -> None:
    deadline = time.monotonic() + SPLIT_S_MAX
    await client.fetch("PATCH", "/v1/cluster", {"shards": 4})
    while (state := await asyncio.to_thread(cluster.get, "n1", "/v1/cluster", 10.0))["resizing"]:
        assert time.monotonic() < deadline, f"the split has not ended: {state}"
        await asyncio.sleep(1.0)


async def run(cluster: LocalCluster, options: argparse.Namespace) -> None:
    async with AsyncClient(*cluster.client.values(), timeout=30) as client:
        groups = {
            name: Foreground(client, CLIENTS, options.rate, keys_of(shard, "small", SMALL_KEYS))
            for shard, name in enumerate(("large", "other"))
        }
        await asyncio.sleep(2.0)
        for group in groups.values():
            group.take()
        await asyncio.sleep(options.seconds)
        before, begun = {name: group.take() for name, group in groups.items()}, time.monotonic()
        await split(cluster, client)
        during, took_s = {name: group.take() for name, group in groups.items()}, time.monotonic() - begun
        for group in groups.values():
            await group.end()
    print(f"the split took {took_s:.0f} s")
    print(f"{'':<12} {'calls':>7} {'p50 ms':>9} {'p99 ms':>9} {'p99.9 ms':>9} {'max ms':>9}")
    for name in groups:
        alone, beside = report(f"{name} before", before[name]), report(f"{name} during", during[name])
        print(f"p99 {beside / alone:.1f} times")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.split_load")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--rate", type=float, default=100.0, help="calls per second in each shard")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as place,
        LocalCluster(Path(place), shards=2) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        fill(cluster, keys_of(0, "key", options.keys))
        wait_for_rest(cluster)
        asyncio.run(run(cluster, options))


if __name__ == "__main__":
    main()
