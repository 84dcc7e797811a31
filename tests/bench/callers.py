"""The client process of `client_compare`.

It is a separate process so that it can use the client of an older revision, and therefore imports only
`kvstore.client` from the project. Reads a `Job` as JSON from its argument, and prints one `Sample` per case.
"""

import asyncio
import json
import random
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import NamedTuple

from kvstore.client import AsyncClient, Client
from tests.bench.processes import cpu_s

KEYS = [f"bench/{number}" for number in range(1000)]
VALUE = "v" * 64
CONNECTIONS_MAX = 1000
"""The pool size of a redis client, which needs one connection per caller."""


class Sample(NamedTuple):
    per_s: float
    p50_ms: float
    p99_ms: float
    client_us: float
    """Processor time of the calling process for one call."""
    server_us: float
    """Processor time of all servers together for one call."""


class Case(NamedTuple):
    style: str
    kind: str
    callers: int


class Job(NamedTuple):
    api: str
    """The client library to use: ours, redis or etcd."""
    address: str
    pids: tuple[int, ...]
    cases: list[Case]
    seconds: float


# The clients. Each provides a function that is called with a kind of call and a key.

type Blocking = Callable[[str, str], object]
type Asynchronous = Callable[[str, str], Awaitable[object]]


@contextmanager
def blocking_client(api: str, address: str) -> Iterator[Callable[[], Blocking]]:
    """Each thread calls the resulting function once, to get the function that makes its calls."""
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


def measure(job: Job, case: Case) -> Sample:
    times: list[float] = []
    marks: list[tuple[float, float, float]] = []

    def mark() -> None:
        marks.append((time.monotonic(), time.process_time(), sum(map(cpu_s, job.pids))))

    run = _run_tasks if case.style == "async" else _run_threads
    run(job.api, job.address, case, job.seconds, times, mark)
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


def fill(job: Job) -> None:
    with blocking_client(job.api, job.address) as made:
        call = made()
        for key in KEYS:
            call("put", key)


if __name__ == "__main__":
    given = Job(*json.loads(sys.argv[1]))
    fill(given)
    print(json.dumps([measure(given, Case(*case)) for case in given.cases]))
