"""Many tasks share requests to real nodes that freeze and die. The counters match the acknowledged calls."""

import asyncio
import itertools
import urllib.request
from collections import Counter
from pathlib import Path

import pytest

from kvstore.client import AsyncClient, KvError, OutcomeUnknown
from tests.support.local_cluster import LocalCluster, served_cluster

CALLERS = 32
KEYS = [f"count/{number}" for number in range(48)]


def shared_count(cluster: LocalCluster, name: str) -> float:
    """The number of shared requests that the node has received."""
    with urllib.request.urlopen(cluster.url(name, "/metrics"), timeout=10) as reply:
        lines = reply.read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if 'op="requests"' in line)


@pytest.mark.slow
async def test_nothing_is_counted_twice_while_nodes_freeze_and_die(tmp_path: Path) -> None:
    with served_cluster(tmp_path, shards=16) as cluster:
        acknowledged, unknown = Counter[str](), Counter[str]()
        is_over = asyncio.Event()

        async def count(client: AsyncClient, keys: itertools.cycle) -> None:
            while not is_over.is_set():
                key = next(keys)
                try:
                    await client.incr(key)
                    acknowledged[key] += 1
                except OutcomeUnknown:
                    unknown[key] += 1
                except KvError:
                    await asyncio.sleep(0.01)

        async def more(amount: int) -> None:
            """Wait until the given number of further calls has succeeded."""
            wanted = acknowledged.total() + amount
            while acknowledged.total() < wanted:
                await asyncio.sleep(0.01)

        async with asyncio.timeout(120), AsyncClient(*cluster.client.values(), timeout=10.0) as client:
            async with asyncio.TaskGroup() as tasks:
                for number in range(CALLERS):
                    tasks.create_task(count(client, itertools.cycle(KEYS[number:] + KEYS[:number])))
                await more(500)
                cluster.pause("n3")
                await more(500)
                cluster.resume("n3")
                cluster.kill("n2")
                await more(500)
                cluster.start("n2")
                is_over.set()
            found = dict(zip(KEYS, await asyncio.gather(*map(client.get, KEYS)), strict=True))
        assert shared_count(cluster, "n1") > 0
        for key, item in found.items():
            value = 0 if item is None else int(item.value)
            assert acknowledged[key] <= value <= acknowledged[key] + unknown[key], key
