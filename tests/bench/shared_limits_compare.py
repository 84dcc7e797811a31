"""Compares `AsyncLimiter` on three nodes with the moving window of `limits` on one redis-server:

    pip install -e '.[bench]'
    python -m tests.bench.shared_limits_compare [--at-once 64] [--seconds 3] [--rounds 5]

In each round the systems take turns serving callers that send requests back to back; the medians of
the rounds' ratios are printed. `exact` asks the cluster for each check, `in advance` has a policy with
`prefetch` and ten frequent clients. Each limiter is warmed up first, because allowances grow gradually with
demand. Nodes, redis and callers share this machine.
"""

import argparse
import asyncio
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from limits import RateLimitItemPerMinute
from limits.aio.strategies import MovingWindowRateLimiter
from limits.storage import storage_from_string

from kvstore.apps import AsyncLimiter
from kvstore.client import AsyncClient
from tests.support.local_cluster import served_cluster

CLIENTS = 1000
FREQUENT = 10
POLICIES = {
    "exact": {"by": "user", "rate": 10_000, "period": "minute"},
    "in-advance": {
        "by": "key",
        "rate": 10**9,
        "period": "minute",
        "algorithm": "token-bucket",
        "prefetch": 0.1,
    },
}

Check = Callable[[int], Awaitable[Any]]


async def checks_per_s(check: Check, at_once: int, seconds: float) -> float:
    count, began = 0, time.perf_counter()

    async def call() -> None:
        nonlocal count
        while time.perf_counter() < began + seconds:
            for _ in range(10):
                count += 1
                await check(count)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(at_once):
            tasks.create_task(call())
    return count / (time.perf_counter() - began)


@asynccontextmanager
async def redis() -> AsyncIterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [
        "redis-server",
        "--bind",
        "127.0.0.1",
        "--port",
        str(port),
        "--save",
        "",
        "--loglevel",
        "warning",
    ]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.DEVNULL)
    try:
        await asyncio.sleep(1)
        yield f"async+redis://127.0.0.1:{port}"
    finally:
        process.terminate()
        await process.wait()


async def measure(endpoints: list[str], options: argparse.Namespace) -> None:
    async with redis() as uri, AsyncClient(*endpoints) as kv, AsyncLimiter(kv) as ours:
        for name, policy in POLICIES.items():
            await kv.fetch("PUT", f"/v1/limits/policies/{name}", policy, timeout=30)
        theirs = MovingWindowRateLimiter(storage_from_string(uri, implementation="redispy"))
        item = RateLimitItemPerMinute(10_000)
        checks: dict[str, Check] = {
            "limits on redis": lambda number: theirs.hit(item, f"c{number % CLIENTS}"),
            "exact": lambda number: ours.check(user=f"c{number % CLIENTS}"),
            "in advance": lambda number: ours.check(key=f"c{number % FREQUENT}"),
        }
        rounds = []
        for _ in range(options.rounds):
            found = {}
            for name, check in checks.items():
                await checks_per_s(check, options.at_once, options.seconds)
                found[name] = await checks_per_s(check, options.at_once, options.seconds)
            print("  ".join(f"{name} {per_s:,.0f}/s" for name, per_s in found.items()), flush=True)
            rounds.append(found)
    for name in ("exact", "in advance"):
        ratios = [found[name] / found["limits on redis"] for found in rounds]
        print(f"{name}: {statistics.median(ratios):.2f} x limits on redis")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--at-once", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--shards", type=int, default=4, help="default: what `shards: auto` gives three nodes"
    )
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        served_cluster(Path(directory), shards=options.shards) as cluster,
    ):
        asyncio.run(measure(list(cluster.client.values()), options))


if __name__ == "__main__":
    main()
