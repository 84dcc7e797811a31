"""Compares rate limit checks with puts, refusals with lease reads, and batches of checks with batches of
puts.

    python -m tests.bench.limits_load --clients 32 --seconds 3 --rounds 3

Each round takes all measurements in turn on one cluster, so that other load affects them equally.
`--check` fails unless the medians reach the promised ratios. On a shared machine, the nodes' processor time
per request is more meaningful than the rate.
"""

import argparse
import asyncio
import itertools
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from chaos.exchange import Connection
from chaos.targets.local import LocalCluster
from tests.bench.processes import cpu_s

HEADERS = {"Content-Type": "application/json", "KV-Timeout": "10s"}
BATCH = 100
PAIRS = (("check", "put", 0.8), ("refusal", "lease get", 0.8), ("100 checks", "100 puts", 0.5))
"""(measurement, its baseline, the promised fraction of the baseline)."""


class Ask(NamedTuple):
    method: str
    target: str
    body: bytes


def _batch(prefix: str) -> list[str]:
    return [f"{prefix}{number}" for number in range(BATCH)]


def _post(target: str, content: object) -> Ask:
    return Ask("POST", target, json.dumps(content).encode())


MEASURES: dict[str, Callable[[int], Ask]] = {
    "put": lambda number: Ask("PUT", f"/v1/kv/user{number % 10_000}", b"x" * 32),
    "check": lambda number: _post("/v1/limits/check", {"user": f"user{number % 10_000}"}),
    "lease get": lambda number: Ask("GET", f"/v1/kv/user{number % 100}?consistency=lease", b""),
    "refusal": lambda number: _post("/v1/limits/check", {"key": f"key{number % 100}"}),
    "100 puts": lambda number: _post(
        "/v1/batch", {"ops": [{"op": "put", "key": key, "value": "x"} for key in _batch(f"u{number % 100}/")]}
    ),
    "100 checks": lambda number: _post(
        "/v1/limits/check", {"checks": [{"user": user} for user in _batch(f"u{number % 100}/")]}
    ),
}


class Measured(NamedTuple):
    per_s: float
    cpu_us: float
    """Processor time of all nodes together for one request."""


async def _ask(connection: Connection, ask: Ask) -> bytes:
    reply = await connection.request(ask.method, ask.target, HEADERS, ask.body, 12.0)
    if reply.status >= 300:
        raise SystemExit(f"{ask.target}: {reply.status} {reply.body.decode()}")
    return reply.body


async def _prepare(address: str) -> None:
    """Set the policies: checks by name always pass, and checks by key are refused after the first."""
    connection = Connection(address)
    for name, by, rate in (("by-user", "user", 10**9), ("by-key", "key", 1)):
        policy = {
            "by": by,
            "rate": rate,
            "period": "day",
            "algorithm": "token-bucket" if by == "user" else "sliding-log",
        }
        await _ask(connection, Ask("PUT", f"/v1/limits/policies/{name}", json.dumps(policy).encode()))
    await asyncio.sleep(1.0)
    for number in range(100):
        await _ask(connection, MEASURES["refusal"](number))
        await _ask(connection, MEASURES["put"](number))
    connection.close()


async def _measure(
    addresses: list[str], make: Callable[[int], Ask], clients: int, seconds: float, pids: list[int]
) -> Measured:
    numbers, end = itertools.count(), time.monotonic() + seconds
    count = 0

    async def client(address: str) -> None:
        nonlocal count
        connection = Connection(address)
        while time.monotonic() < end:
            await _ask(connection, make(next(numbers)))
            count += 1
        connection.close()

    used_s, begun = sum(map(cpu_s, pids)), time.monotonic()
    await asyncio.gather(*(client(addresses[number % len(addresses)]) for number in range(clients)))
    elapsed_s = time.monotonic() - begun
    return Measured(count / elapsed_s, 1e6 * (sum(map(cpu_s, pids)) - used_s) / count)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.limits_load")
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each measure in each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--shards", type=int, default=16)
    parser.add_argument("--check", action="store_true", help="fail if a promised share is not reached")
    options = parser.parse_args()
    found: dict[str, list[Measured]] = {name: [] for name in MEASURES}
    with (
        tempfile.TemporaryDirectory(prefix="limits-load-") as directory,
        LocalCluster(Path(directory), shards=options.shards) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        addresses, pids = list(cluster.client.values()), [cluster.pid(name) for name in cluster.names]
        asyncio.run(_prepare(addresses[0]))
        for _ in range(options.rounds):
            for name, make in MEASURES.items():
                found[name].append(
                    asyncio.run(_measure(addresses, make, options.clients, options.seconds, pids))
                )
    is_well = True
    for name, beside, promised in PAIRS:
        share = statistics.median(
            own.per_s / other.per_s for own, other in zip(found[name], found[beside], strict=True)
        )
        is_well = is_well and share >= promised
        print(f"{_summary(name, found)}  {_summary(beside, found)}  share {share:.2f}, promised {promised}")
    return 0 if is_well or not options.check else 1


def _summary(name: str, found: dict[str, list[Measured]]) -> str:
    per_s = statistics.median(each.per_s for each in found[name])
    cpu_us = statistics.median(each.cpu_us for each in found[name])
    return f"{name:>10} {per_s:7.0f}/s {cpu_us:6.0f} us of processor"


if __name__ == "__main__":
    sys.exit(main())
