"""Compares `AsyncLimiter` on three nodes with the moving window of `limits` on one redis-server:

    pip install -e '.[bench]'
    python -m tests.bench.shared_limits_compare [--at-once 64] [--seconds 3] [--rounds 5]

In each round the systems take turns serving callers that send requests back to back; the medians of
the rounds' ratios are printed. `exact` asks the cluster for each check, `in advance` has a policy with
`prefetch` and ten frequent clients. Each limiter is warmed up first, because allowances grow gradually with
demand. Nodes, redis and callers share this machine.

`--revision REV` compares with the nodes and limiters of that commit instead, the blocking and local ones too.
"""

import argparse
import asyncio
import json
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from limits import RateLimitItemPerMinute
from limits.aio.strategies import MovingWindowRateLimiter
from limits.storage import storage_from_string

from kvstore.apps import AsyncLimiter, Limiter
from kvstore.client import AsyncClient, Client
from tests.support.local_cluster import served_cluster
from tests.support.releases import check_out

CLIENTS = 1000
FREQUENT = 10
THREADS = 16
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

type Check = Callable[[int], Awaitable[Any]]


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
            **checks_of(ours),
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


async def measure_ours(endpoints: list[str], options: argparse.Namespace) -> None:
    found, local = {}, Limiter("10000/minute")
    async with AsyncClient(*endpoints) as kv, AsyncLimiter(kv) as ours:
        for name, policy in POLICIES.items():
            await kv.fetch("PUT", f"/v1/limits/policies/{name}", policy, timeout=30)
        for name, check in checks_of(ours).items():
            await checks_per_s(check, options.at_once, options.seconds)
            found[name] = await checks_per_s(check, options.at_once, options.seconds)
    with Client(*endpoints) as blocking:
        checks = checks_of(Limiter(blocking)) | {"local": lambda number: local.allow(f"c{number % CLIENTS}")}
        found |= {f"{name}, threads": in_threads(check, options.seconds) for name, check in checks.items()}
    print(json.dumps(found))


def checks_of(limiter: Any) -> dict[str, Any]:
    return {
        "exact": lambda number: limiter.check(user=f"c{number % CLIENTS}"),
        "in advance": lambda number: limiter.check(key=f"c{number % FREQUENT}"),
    }


def in_threads(check: Callable[[int], object], seconds: float) -> float:
    def call(_: int) -> int:
        count = 0
        while time.perf_counter() < until:
            check(count := count + 1)
        return count

    until = time.perf_counter() + seconds
    with ThreadPoolExecutor(THREADS) as threads:
        return sum(threads.map(call, range(THREADS))) / seconds


def compare(revision: str, round_count: int) -> None:
    command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--measure"]
    with tempfile.TemporaryDirectory() as place:
        shutil.copy(__file__, check_out(revision, Path(place)) / "tests/bench")
        rates: dict[str, list[Any]] = {".": [], place: []}
        for number in range(round_count):
            for tree in rates if number % 2 == 0 else reversed(rates):
                rates[tree].append(json.loads(subprocess.check_output(command, cwd=tree)))
    for name in rates["."][0]:
        ratios = [new[name] / old[name] for new, old in zip(*rates.values(), strict=True)]
        print(
            f"{name}: {statistics.median(ratios):.2f} x {revision} ({min(ratios):.2f} to {max(ratios):.2f})"
        )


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
    parser.add_argument("--revision", metavar="REV")
    parser.add_argument("--measure", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.revision and not options.measure:
        compare(options.revision, options.rounds)
        return
    with (
        tempfile.TemporaryDirectory() as directory,
        served_cluster(Path(directory), shards=options.shards) as cluster,
    ):
        asyncio.run((measure_ours if options.measure else measure)(list(cluster.client.values()), options))


if __name__ == "__main__":
    main()
