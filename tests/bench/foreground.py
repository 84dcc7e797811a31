"""Measures how background work affects the latency of calls on small keys."""

import asyncio
import os
import random
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence

from chaos.targets.local import LocalCluster
from kvstore.client import AsyncClient
from tests.bench.processes import cpu_s

SMALL_KEYS = 2000


async def compare(
    cluster: LocalCluster,
    work: Callable[[], Awaitable[object]],
    *,
    seconds: float = 20.0,
    clients: int = 8,
    rate: float = 200.0,
) -> None:
    """Print the latency of calls: first for `seconds` without `work`, then while `work` runs."""
    await asyncio.to_thread(wait_for_rest, cluster)
    async with AsyncClient(*cluster.client.values(), timeout=30) as client:
        foreground = Foreground(client, clients, rate)
        await asyncio.sleep(2.0)
        foreground.take()
        await asyncio.sleep(seconds)
        before, begun = foreground.take(), time.monotonic()
        await work()
        during, took_s = foreground.take(), time.monotonic() - begun
        await foreground.end()
    print(f"{'':<12} {'calls':>7} {'p50 ms':>9} {'p99 ms':>9} {'p99.9 ms':>9} {'max ms':>9}")
    alone, beside = report("alone", before), report("beside it", during)
    print(f"it took {took_s:.1f} s; p99 {beside / alone:.1f} times")


class Foreground:
    """Sends calls at a steady rate, regardless of latency. Latency counts from the time a call was due."""

    def __init__(
        self, client: AsyncClient, clients: int, rate: float, keys: Sequence[str] = (), seed: int = 0
    ) -> None:
        self._client = client
        self._keys = keys or [f"small-{number}" for number in range(SMALL_KEYS)]
        self._gap_s = clients / rate
        self._is_over = False
        self._tasks = [
            asyncio.create_task(self._call(random.Random(seed + number))) for number in range(clients)
        ]
        self.waits: list[float] = []

    async def _call(self, rng: random.Random) -> None:
        due = time.monotonic() + rng.uniform(0, self._gap_s)
        while not self._is_over:
            await asyncio.sleep(max(0.0, due - time.monotonic()))
            key = rng.choice(self._keys)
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


def wait_for_rest(cluster: LocalCluster) -> None:
    """Wait until compactions are finished and synced; their stalls would inflate the baseline."""

    def is_at_rest() -> bool:
        before = sum(cpu_s(cluster.pid(name)) for name in cluster.names)
        os.sync()
        time.sleep(5.0)
        return sum(cpu_s(cluster.pid(name)) for name in cluster.names) - before < 1.0

    cluster.wait_until(is_at_rest, 300, "the nodes stay busy")


def report(name: str, waits: list[float]) -> float:
    cuts = statistics.quantiles(waits, n=1000)
    p50, p99, p999 = (1000 * cuts[at] for at in (499, 989, 998))
    print(
        f"{name:<12} {len(waits):>7} {p50:>9.2f} {p99:>9.2f} {p999:>9.2f} {1000 * max(waits):>9.2f}",
        flush=True,
    )
    return p99
