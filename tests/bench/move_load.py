"""What callers feel of a large replica that moves to another node, by hand:

    python -m tests.bench.move_load [--mib 1024] [--seconds 20] [--clients 8] [--rate 200]

Fills one shard, then reads and writes small keys of all shards at a steady rate: first for `--seconds`, then
for as long as the leader's replica of the full shard is on its way to the fourth node. Needs seven times
`--mib` of disk space.
"""

import argparse
import asyncio
import os
import random
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

from chaos.targets.local import LocalCluster
from kvstore.client import AsyncClient
from tests.bench.processes import cpu_s

VALUE_BYTES = 256 << 10
SMALL_KEYS = 2000
POLL_S = 0.25
MOVE_S_MAX = 1800.0


class Foreground:
    """Callers that ask at a steady rate, whatever the answers take; each wait counts from when it was due."""

    def __init__(self, client: AsyncClient, clients: int, rate: float) -> None:
        self._client = client
        self._gap_s = clients / rate
        self._is_over = False
        self._tasks = [asyncio.create_task(self._call(random.Random(number))) for number in range(clients)]
        self.waits: list[float] = []

    async def _call(self, rng: random.Random) -> None:
        due = time.monotonic() + rng.uniform(0, self._gap_s)
        while not self._is_over:
            await asyncio.sleep(max(0.0, due - time.monotonic()))
            key = f"small-{rng.randrange(SMALL_KEYS)}"
            if rng.random() < 0.5:
                await self._client.put(key, b"x" * 64)
            else:
                await self._client.get(key)
            self.waits.append(time.monotonic() - due)
            due += self._gap_s

    def take(self) -> list[float]:
        taken, self.waits = self.waits, []
        return taken

    async def end(self) -> None:
        self._is_over = True
        await asyncio.gather(*self._tasks)


async def fill(client: AsyncClient, mib: int) -> None:
    """Incompressible values under one hash tag, and so in one shard."""
    left = iter(range(mib * (1 << 20) // VALUE_BYTES))

    async def some() -> None:
        for number in left:
            await client.put(f"{{full}}/{number}", os.urandom(VALUE_BYTES))

    await asyncio.gather(*(some() for _ in range(4)))


def wait_for_rest(cluster: LocalCluster) -> None:
    """Until compactions are over and on the disk: their stalls would flatter the comparison."""

    def is_at_rest() -> bool:
        before = sum(cpu_s(cluster.pid(name)) for name in cluster.names)
        os.sync()
        time.sleep(5.0)
        return sum(cpu_s(cluster.pid(name)) for name in cluster.names) - before < 1.0

    cluster.wait_until(is_at_rest, 300, "the nodes stay busy")


async def move(cluster: LocalCluster, client: AsyncClient, shard: int) -> float:
    """Send the leader's replica to the node that has none; the seconds that it took."""
    row = await asyncio.to_thread(cluster.get, "n1", f"/v1/shards/{shard}")
    source, homes = row["leader"], {each["node"] for each in row["replicas"]}
    (target,) = {*cluster.names} - homes
    begun = time.monotonic()
    await client.fetch("POST", f"/v1/shards/{shard}/move", {"from": source, "to": target})
    while source in homes or target not in homes or row["moves"]:
        assert time.monotonic() < begun + MOVE_S_MAX, f"shard {shard} is still on its way: {row}"
        await asyncio.sleep(POLL_S)
        row = await asyncio.to_thread(cluster.get, "n1", f"/v1/shards/{shard}", 10.0)
        homes = {each["node"] for each in row["replicas"]}
    return time.monotonic() - begun


def report(name: str, waits: list[float]) -> float:
    cuts = statistics.quantiles(waits, n=1000)
    p50, p99, p999 = (1000 * cuts[at] for at in (499, 989, 998))
    print(
        f"{name:<12} {len(waits):>7} {p50:>9.2f} {p99:>9.2f} {p999:>9.2f} {1000 * max(waits):>9.2f}",
        flush=True,
    )
    return p99


async def run(cluster: LocalCluster, options: argparse.Namespace) -> None:
    async with AsyncClient(*cluster.client.values(), timeout=30) as client:
        told: dict[str, Any] = await asyncio.to_thread(cluster.get, "n1", "/v1/keys/%7Bfull%7D/explain")
        begun = time.monotonic()
        await fill(client, options.mib)
        print(
            f"shard {told['shard']} has {options.mib} MiB after {time.monotonic() - begun:.0f} s", flush=True
        )
        await asyncio.to_thread(wait_for_rest, cluster)
        foreground = Foreground(client, options.clients, options.rate)
        await asyncio.sleep(2.0)
        foreground.take()
        await asyncio.sleep(options.seconds)
        before = foreground.take()
        took_s = await move(cluster, client, told["shard"])
        during = foreground.take()
        await foreground.end()
    print(f"{'':<12} {'calls':>7} {'p50 ms':>9} {'p99 ms':>9} {'p99.9 ms':>9} {'max ms':>9}")
    ratio = report("alone", before), report("with a move", during)
    print(f"moved in {took_s:.1f} s, {options.mib / took_s:.0f} MiB/s; p99 {ratio[1] / ratio[0]:.1f} times")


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
