"""What a Python program gets from this store, from redis and from etcd by their usual clients, in turns.

    python -m tests.bench.client_compare --etcd /path/to/etcd --rounds 3 --seconds 2

Needs `pip install -e '.[bench]'` and redis-server. Compared are `AsyncClient` and `Client` of a cluster of
three nodes, with each number of shards; redis-py with one redis-server that syncs every write; and, over
threads only, etcd3gw with three etcds. Each number of callers (tasks, or threads) shares one client, as its
documentation says, and puts or gets 64-byte values of random keys one after another. In each round every
system is started on an empty directory, measured and stopped, so that neither works beside the other.

Where a machine is shared, read the ratios and the processor time of a call: that of the calling process,
and that of all servers.
"""

import argparse
import asyncio
import itertools
import random
import shutil
import statistics
import subprocess
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from chaos.targets.local import PROJECT, free_ports
from kvstore.client import AsyncClient, Client
from tests.bench.etcd_compare import (
    Running,
    etcd_cluster,
    filesystem_of,
    machine,
    our_cluster,
)
from tests.bench.revisions import checked_out

KEYS = [f"bench/{number}" for number in range(1000)]
VALUE = "v" * 64
KINDS = ("put", "get")
STYLES = ("async", "threads")
CONNECTIONS_MAX = 1000
"""Of a redis client, which needs one for each caller."""


class Sample(NamedTuple):
    per_s: float
    p50_ms: float
    p99_ms: float
    client_us: float
    """Processor time of the calling process for one call."""
    server_us: float
    """Of all servers together."""


class Case(NamedTuple):
    style: str
    kind: str
    callers: int


class System(NamedTuple):
    name: str
    start: Callable[[Path], AbstractContextManager[Running]]
    """Runs it on an empty directory."""
    api: str
    """Whose clients it is asked with."""


@contextmanager
def redis_server(directory: Path) -> Iterator[Running]:
    """One server that syncs each write before it answers."""
    [port] = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(directory)]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        import redis

        client = redis.Redis(port=port)
        deadline = time.monotonic() + 10
        while True:
            try:
                client.ping()
                break
            except redis.ConnectionError:
                if time.monotonic() > deadline:
                    raise SystemExit("redis-server does not answer") from None
                time.sleep(0.05)
        client.close()
        yield Running(f"127.0.0.1:{port}", (process.pid,))
    finally:
        process.kill()
        process.wait()


# What is called: each gives a function of a kind of call and a key.

Blocking = Callable[[str, str], object]
Asynchronous = Callable[[str, str], Awaitable[object]]


@contextmanager
def blocking_client(api: str, address: str) -> Iterator[Callable[[], Blocking]]:
    """A function that each thread calls once for what it calls from then on."""
    host, _, port = address.partition(":")
    if api == "ours":
        with Client(address) as client:
            yield lambda: lambda kind, key: client.put(key, VALUE) if kind == "put" else client.get(key)
    elif api == "redis":
        import redis

        with redis.Redis(host=host, port=int(port), max_connections=CONNECTIONS_MAX) as shared:
            yield lambda: lambda kind, key: shared.set(key, VALUE) if kind == "put" else shared.get(key)
    else:
        import etcd3gw

        def own() -> Blocking:
            etcd = etcd3gw.client(host=host, port=int(port))
            return lambda kind, key: etcd.put(key, VALUE) if kind == "put" else etcd.get(key)

        yield own


async def asynchronous_client(api: str, address: str, until: AsyncExitStack) -> Asynchronous:
    if api == "ours":
        client = await until.enter_async_context(AsyncClient(address))
        return lambda kind, key: client.put(key, VALUE) if kind == "put" else client.get(key)
    import redis.asyncio

    host, _, port = address.partition(":")
    shared = await until.enter_async_context(
        redis.asyncio.Redis(host=host, port=int(port), max_connections=CONNECTIONS_MAX)
    )
    return lambda kind, key: shared.set(key, VALUE) if kind == "put" else shared.get(key)


# Measuring.


def measure(system: System, running: Running, case: Case, seconds: float) -> Sample:
    times: list[float] = []
    marks: list[tuple[float, float, float]] = []

    def mark() -> None:
        marks.append((time.monotonic(), time.process_time(), running.cpu_s()))

    run = _run_tasks if case.style == "async" else _run_threads
    run(system.api, running.address, case, seconds, times, mark)
    (begun, client_begun, server_begun), (ended, client_ended, server_ended) = marks
    count = len(times)
    times.sort()
    return Sample(
        count / (ended - begun),
        times[count // 2] * 1e3,
        times[count * 99 // 100] * 1e3,
        (client_ended - client_begun) / count * 1e6,
        (server_ended - server_begun) / count * 1e6,
    )


def _run_tasks(
    api: str, address: str, case: Case, seconds: float, times: list[float], mark: Callable[[], None]
) -> None:
    async def run() -> None:
        async with AsyncExitStack() as until:
            call = await asynchronous_client(api, address, until)
            await asyncio.gather(*(call("get", key) for key in KEYS[: case.callers]))
            mark()
            end = time.monotonic() + seconds

            async def caller(rng: random.Random) -> None:
                now = time.monotonic()
                while now < end:
                    await call(case.kind, rng.choice(KEYS))
                    before, now = now, time.monotonic()
                    times.append(now - before)

            await asyncio.gather(*(caller(random.Random(number)) for number in range(case.callers)))
            mark()

    asyncio.run(run())


def _run_threads(
    api: str, address: str, case: Case, seconds: float, times: list[float], mark: Callable[[], None]
) -> None:
    ready = threading.Barrier(case.callers + 1, timeout=60)

    def caller(call: Blocking, rng: random.Random) -> None:
        call("get", KEYS[0])
        ready.wait()
        now = time.monotonic()
        end = now + seconds
        while now < end:
            call(case.kind, rng.choice(KEYS))
            before, now = now, time.monotonic()
            times.append(now - before)

    with blocking_client(api, address) as made:
        threads = [
            threading.Thread(target=caller, args=(made(), random.Random(number)))
            for number in range(case.callers)
        ]
        for thread in threads:
            thread.start()
        ready.wait()
        mark()
        for thread in threads:
            thread.join()
        mark()


def fill(system: System, address: str) -> None:
    with blocking_client(system.api, address) as made:
        call = made()
        for key in KEYS:
            call("put", key)


def report(samples: dict[tuple[str, Case], list[Sample]], systems: Sequence[System]) -> None:
    """Medians over the rounds, and the ratio to redis in the same round."""
    columns = f"{'calls/s':>8} {'p50 ms':>7} {'p99 ms':>7} {'client us':>9} {'server us':>9} {'of redis':>8}"
    print(f"\n{'':28} {columns}")
    for case in dict.fromkeys(case for _, case in samples):
        for system in systems:
            found = samples.get((system.name, case))
            if not found:
                continue
            middle = Sample(*(statistics.median(column) for column in zip(*found, strict=True)))
            line = f"{case.style:<8}{case.kind:<4}{case.callers:>4} {system.name:<11}"
            line += f" {middle.per_s:>8,.0f} {middle.p50_ms:>7.2f} {middle.p99_ms:>7.2f}"
            line += f" {middle.client_us:>9.0f} {middle.server_us:>9.0f}"
            redis = samples.get(("redis", case))
            if redis:
                ratio = statistics.median(
                    own.per_s / its.per_s for own, its in zip(found, redis, strict=True)
                )
                line += f" {ratio:>7.2f}x"
            print(line)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--etcd", default=shutil.which("etcd"), metavar="BINARY", help="default: in the PATH")
    parser.add_argument("--shards", type=int, nargs="*", default=[1, 16, 64])
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 16, 64, 256])
    parser.add_argument("--styles", nargs="+", choices=STYLES, default=STYLES)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument(
        "--revision", metavar="REV", help="whose nodes are run; the client is always this one"
    )
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{options.directory} is in memory; name a directory on a disk")
    print(machine(options.directory))
    cases = [Case(*each) for each in itertools.product(options.styles, options.kinds, options.callers)]
    samples: dict[tuple[str, Case], list[Sample]] = {}
    with tempfile.TemporaryDirectory(dir=options.directory, prefix="compare-") as name:
        scratch = Path(name)
        systems = systems_of(options, scratch)
        for number in range(options.rounds):
            # The order turns around, so that a disk or a neighbour that gets slower favours nobody.
            for system in systems if number % 2 == 0 else reversed(systems):
                with tempfile.TemporaryDirectory(dir=scratch) as place, system.start(Path(place)) as running:
                    fill(system, running.address)
                    for case in cases:
                        if case.style == "async" and system.api == "etcd":
                            continue
                        sample = measure(system, running, case, options.seconds)
                        samples.setdefault((system.name, case), []).append(sample)
                print(f"round {number + 1} of {options.rounds}: {system.name} is done", flush=True)
    report(samples, systems)


def systems_of(options: Any, scratch: Path) -> list[System]:
    source = PROJECT if options.revision is None else checked_out(options.revision, scratch)
    systems = [
        System(f"kvstore/{shards}", partial(our_cluster, shards, source), "ours") for shards in options.shards
    ]
    if shutil.which("redis-server"):
        systems.append(System("redis", redis_server, "redis"))
    else:
        print("redis-server is not in the PATH: left out")
    if options.etcd:
        systems.append(System("etcd", partial(etcd_cluster, options.etcd), "etcd"))
    else:
        print("no etcd in the PATH or by --etcd: left out")
    return systems


if __name__ == "__main__":
    main()
