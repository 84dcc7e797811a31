"""Calls to healthy shards are not slowed down by calls to failed shards. Virtual time makes the times
exact."""

import asyncio
import random
from contextlib import suppress

import pytest

from kvstore.client import AsyncClient, KvError
from tests.support.live_cluster import SHARDS, LiveCluster
from tests.support.shares import few_rows
from tests.support.virtual_client import VirtualConnections, VirtualLoop

ANSWER_S = 0.001


@pytest.mark.parametrize("outage", ["shard", "node"])
@pytest.mark.parametrize(("callers", "pause_s"), few_rows([(2, 0.001), (8, 0.003)], 2))
def test_calls_to_others_keep_their_times(outage: str, callers: int, pause_s: float) -> None:
    with LiveCluster(2) as cluster, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        before, during = runner.run(times(cluster, outage, callers, pause_s))
    assert len(during) > len(before) / 2
    assert percentile(during, 99) < 2 * percentile(before, 99)


async def times(
    cluster: LiveCluster, outage: str, callers: int, pause_s: float
) -> tuple[list[float], list[float]]:
    """Latencies of calls to healthy shards, before and during an outage.

    The outage hits shard 0, or the node that leads half of the shards. As many other callers call the failed
    part."""
    loop, rng = asyncio.get_running_loop(), random.Random(1)
    keys = [[cluster.key_of_shard(shard, f"{number}/") for number in range(10)] for shard in range(SHARDS)]
    bad = [keys[0]] if outage == "shard" else keys[::2]
    good = [each for each in keys if each not in bad]
    bad_keys = {key for each in bad for key in each}
    is_bad, is_over = False, False
    found: list[float] = []

    def hangs(node: str, asked: list[bytes]) -> bool:
        return is_bad and (node == "n1" if outage == "node" else not bad_keys.isdisjoint(asked))

    async def call(client: AsyncClient, among: list[list[bytes]], taken: list[float]) -> None:
        while not is_over:
            key, begun = rng.choice(rng.choice(among)), loop.time()
            with suppress(KvError):
                await (client.put(key, "v") if rng.random() < 0.5 else client.get(key))
            taken.append(loop.time() - begun)
            await asyncio.sleep(pause_s * 2 * rng.random())

    async with AsyncClient(*cluster.endpoints, timeout=2.0) as client:
        VirtualConnections.of(client, cluster, lambda: ANSWER_S * rng.uniform(0.8, 1.2), hangs)
        await client.get("routes")
        async with asyncio.TaskGroup() as tasks:
            for _ in range(callers):
                tasks.create_task(call(client, good, found))
                tasks.create_task(call(client, bad, []))
            await asyncio.sleep(0.15)
            before = found.copy()
            found.clear()
            is_bad = True
            await asyncio.sleep(0.3)
            during = found.copy()
            is_over, is_bad = True, False
    return before, during


def percentile(sample: list[float], percent: int) -> float:
    return sorted(sample)[len(sample) * percent // 100]
