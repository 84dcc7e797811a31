"""Compares `AsyncSharedCache` and `AsyncNearCache` on three nodes with redis-py on one redis-server:

    pip install -e '.[bench]'
    python -m tests.bench.shared_cache_compare [--at-once 64] [--seconds 3] [--rounds 5]

In each round the systems take turns serving callers that send requests back to back; the medians of
the rounds' ratios are printed. Values have 64 bytes, keys are drawn from 1000. Redis keeps nothing on disk.
Nodes, redis and callers share this machine.
"""

import argparse
import asyncio
import statistics
import tempfile
from pathlib import Path
from urllib.parse import urlsplit

from redis.asyncio import Redis

from kvstore.apps import AsyncNearCache, AsyncSharedCache
from kvstore.client import AsyncClient
from tests.bench.shared_limits_compare import Check, checks_per_s, redis
from tests.support.local_cluster import served_cluster

KEYS = [f"key-{number}" for number in range(1000)]
VALUE = "v" * 64
RATIOS = (
    ("cached put", "put"),
    ("cached get", "redis get"),
    ("cached put", "redis set"),
    ("near get", "redis get"),
)


def key(number: int) -> str:
    return KEYS[number * 7 % len(KEYS)]


async def measure(endpoints: list[str], options: argparse.Namespace) -> None:
    async with redis() as uri, AsyncClient(*endpoints) as kv:
        await kv.fetch("PUT", "/v1/caches/bench", {"capacity": "16MiB"}, timeout=30)
        theirs = Redis(host=urlsplit(uri).hostname or "", port=urlsplit(uri).port or 0, max_connections=1000)
        shared, near = AsyncSharedCache(kv, "bench"), AsyncNearCache(kv, prefix="key-", capacity=len(KEYS))
        calls: dict[str, Check] = {
            "redis set": lambda number: theirs.set(key(number), VALUE),
            "redis get": lambda number: theirs.get(key(number)),
            "put": lambda number: kv.put(key(number), VALUE),
            "cached put": lambda number: shared.put(key(number), VALUE),
            "cached get": lambda number: shared.get(key(number)),
            "near get": lambda number: near.get(key(number)),
        }
        rounds = []
        for _ in range(options.rounds):
            found = {}
            for name, call in calls.items():
                await checks_per_s(call, options.at_once, options.seconds / 3)
                found[name] = await checks_per_s(call, options.at_once, options.seconds)
            print("  ".join(f"{name} {per_s:,.0f}/s" for name, per_s in found.items()), flush=True)
            rounds.append(found)
        near.close()
        await theirs.aclose()
    for ours, other in RATIOS:
        ratio = statistics.median(found[ours] / found[other] for found in rounds)
        print(f"{ours}: {ratio:.2f} x {other}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--at-once", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, served_cluster(Path(directory), shards=4) as cluster:
        asyncio.run(measure(list(cluster.client.values()), options))


if __name__ == "__main__":
    main()
