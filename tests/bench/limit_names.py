"""Measures the memory and disk space that the rate limit counters of one-time callers leave behind:

    python -m tests.bench.limit_names [--names 1000000] [--rounds 2] [--directory /var/tmp]

Each round checks `--names` new callers once each, then waits until all their counters have expired. The first
round also fills caches, which have their own bounds.
"""

import argparse
import asyncio
import itertools
import json
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from chaos.exchange import Connection
from chaos.targets.local import LocalCluster
from tests.bench.processes import rss_mib

HEADERS = {"Content-Type": "application/json", "KV-Timeout": "30s"}
BATCH = 1000
AT_ONCE = 6
POLICY = {"by": "user", "rate": 10, "period": "minute"}
PERIOD_S = 60
REST_S = 90
"""Counters are removed a few at a time, and tablets are flushed after a minute."""


async def ask(connection: Connection, method: str, target: str, content: Any) -> Any:
    reply = await connection.request(method, target, HEADERS, json.dumps(content).encode(), 32.0)
    if reply.status != 200:
        raise SystemExit(f"{target}: {reply.status} {reply.body.decode()}")
    return json.loads(reply.body)


async def check_once(addresses: list[str], names: Iterator[str]) -> int:
    """Check each name once; return how many checks were refused or failed."""
    batches = iter(lambda: list(itertools.islice(names, BATCH)), [])
    refused = 0

    async def client(address: str) -> None:
        nonlocal refused
        connection = Connection(address)
        for batch in batches:
            answer = await ask(
                connection, "POST", "/v1/limits/check", {"checks": [{"user": name} for name in batch]}
            )
            refused += sum(not each.get("allowed") for each in answer["results"])
        connection.close()

    await asyncio.gather(*(client(addresses[number % len(addresses)]) for number in range(AT_ONCE)))
    return refused


def report(cluster: LocalCluster, when: str) -> None:
    memory = sum(rss_mib(cluster.pid(name)) for name in cluster.names)
    files = [path for name in cluster.names for path in cluster.data[name].rglob("*")]
    parts = {"tablets": 0, "log": 0}
    for path in files:
        with suppress(FileNotFoundError):  # a compaction has just removed it
            parts["tablets" if path.suffix == ".sst" else "log"] += path.stat().st_blocks * 512
    sizes_text = ", ".join(f"{part} {size / (1 << 20):.0f} MiB" for part, size in parts.items())
    print(f"{when:28} memory {memory:.0f} MiB, {sizes_text}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.bench.limit_names",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--names", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="limit-names-", dir=options.directory) as place,
        LocalCluster(Path(place)) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        addresses = list(cluster.client.values())
        asyncio.run(ask(Connection(addresses[0]), "PUT", "/v1/limits/policies/once", POLICY))
        time.sleep(5)
        report(cluster, "at first")
        for number in range(options.rounds):
            names = (f"round-{number}-name-{each}" for each in range(options.names))
            began = time.monotonic()
            refused = asyncio.run(check_once(addresses, names))
            took_s = time.monotonic() - began
            report(cluster, f"{options.names} names in {took_s:.0f} s")
            if refused:
                raise SystemExit(f"{refused} of {options.names} names were not admitted")
            time.sleep(PERIOD_S + REST_S)
            report(cluster, f"{PERIOD_S + REST_S} s later")


if __name__ == "__main__":
    main()
