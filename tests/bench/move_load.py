"""Measures the latency of calls while a large replica moves to another node:

    python -m tests.bench.move_load [--mib 1024] [--seconds 20] [--clients 8] [--rate 200]

Fills one shard, then reads and writes small keys of all shards at a steady rate: first for `--seconds`, then
for as long as the leader's replica of the full shard is on its way to the fourth node. Needs seven times
`--mib` of disk space.
"""

import argparse
import asyncio
import os
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

from chaos.targets.local import LocalCluster
from kvstore.client import AsyncClient
from tests.bench import foreground

VALUE_BYTES = 256 << 10
POLL_S = 0.25
MOVE_S_MAX = 1800.0


async def fill(client: AsyncClient, mib: int) -> None:
    """Write incompressible values under one hash tag, and thus to one shard."""
    left = iter(range(mib * (1 << 20) // VALUE_BYTES))

    async def some() -> None:
        for number in left:
            await client.put(f"{{full}}/{number}", os.urandom(VALUE_BYTES))

    await asyncio.gather(*(some() for _ in range(4)))


async def move(cluster: LocalCluster, client: AsyncClient, shard: int) -> None:
    """Move the leader's replica to the node that has no replica of the shard."""
    row = await asyncio.to_thread(cluster.get, "n1", f"/v1/shards/{shard}")
    source, holders = row["leader"], {each["node"] for each in row["replicas"]}
    (target,) = {*cluster.names} - holders
    begun = time.monotonic()
    await client.fetch("POST", f"/v1/shards/{shard}/move", {"from": source, "to": target})
    while source in holders or target not in holders or row["moves"]:
        assert time.monotonic() < begun + MOVE_S_MAX, f"shard {shard} is still on its way: {row}"
        await asyncio.sleep(POLL_S)
        row = await asyncio.to_thread(cluster.get, "n1", f"/v1/shards/{shard}", 10.0)
        holders = {each["node"] for each in row["replicas"]}


async def run(cluster: LocalCluster, options: argparse.Namespace) -> None:
    async with AsyncClient(*cluster.client.values(), timeout=30) as client:
        explained: dict[str, Any] = await asyncio.to_thread(cluster.get, "n1", "/v1/keys/%7Bfull%7D/explain")
        begun = time.monotonic()
        await fill(client, options.mib)
        print(
            f"shard {explained['shard']} has {options.mib} MiB after {time.monotonic() - begun:.0f} s",
            flush=True,
        )
        work = partial(move, cluster, client, explained["shard"])
        await foreground.compare(
            cluster, work, seconds=options.seconds, clients=options.clients, rate=options.rate
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.move_load")
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--clients", type=int, default=8)
    parser.add_argument("--rate", type=float, default=200.0, help="calls per second, of all together")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    by_hand = {"placement": {"moves_max": 0}}
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as place,
        LocalCluster(Path(place), nodes=4, shards=4, settings=by_hand) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        asyncio.run(run(cluster, options))


if __name__ == "__main__":
    main()
