"""Measures what callers that wait for locks cost each of three nodes:

python -m tests.bench.idle_waiters [--waiters 1000] [--locks 2] [--clients 1] [--ttl 30] [--seconds 30]
"""

import argparse
import asyncio
import math
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

from chaos.targets.local import LocalCluster
from kvstore.client import AsyncClient
from tests.bench.processes import cpu_s


async def measure(cluster: LocalCluster, options: argparse.Namespace) -> None:
    async def show(what: str) -> None:
        before = {name: cpu_s(cluster.pid(name)) for name in cluster.client}
        await asyncio.sleep(options.seconds)
        shares = ((cpu_s(cluster.pid(name)) - used) / options.seconds for name, used in before.items())
        print(f"{what}: {', '.join(f'{each:.3f}' for each in shares)} of a core")

    async with AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(AsyncClient(*cluster.client.values(), timeout=30))
            for _ in range(options.clients)
        ]
        for number in range(options.locks):
            await clients[0].lock(f"lock-{number}", ttl=3600).acquire()
        await show("no waiters")
        waiters = []
        for number in range(options.waiters):
            lock = clients[number % options.clients].lock(f"lock-{number % options.locks}", ttl=options.ttl)
            waiters.append(asyncio.create_task(lock.acquire(wait=math.inf)))
            await asyncio.sleep(options.ttl / 3 / options.waiters)
        await asyncio.sleep(options.ttl / 2)
        await show(f"{options.waiters} waiters")
        assert all([each.cancel() for each in waiters]), "a waiter has stopped waiting"
        await asyncio.wait(waiters)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in {"waiters": 1000, "locks": 2, "clients": 1, "ttl": 30, "seconds": 30}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, LocalCluster(Path(directory), 3, 1) as cluster:
        cluster.start()
        cluster.wait_until_served(120)
        asyncio.run(measure(cluster, options))


if __name__ == "__main__":
    main()
