"""Compares the clients, the limiter, caches and queues with those of a revision, to a few percent.

    python -m tests.bench.paired 4604a584 [--pairs 30] [--only get limiter]

Both revisions run at once, each with three nodes and a calling process, and take turns of a tenth of a
second. A shared machine changes its speed more slowly than that. Prints the median of the pairs' ratios, and
their quartiles. Comparing with HEAD shows the noise.
"""

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path

from kvstore.apps import AsyncLimiter, Cache, Limiter, SharedCache
from kvstore.client import AsyncClient, Client

TURN_S = 0.1
VALUE = "v" * 64
NUMBERS = count()
POLICIES = {
    "exact": {"by": "user", "rate": 10_000, "period": "minute"},
    "ahead": {"by": "key", "rate": 10**9, "period": "minute", "algorithm": "token-bucket", "prefetch": 0.1},
}


def compare(revision, pair_count, only):
    # Not imported at the top, because the calling process may have an older `kvstore`.
    from chaos.targets.local import PROJECT
    from tests.bench.etcd_compare import our_cluster
    from tests.bench.revisions import checked_out

    with ExitStack() as stack:
        scratch, callers = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))), []
        for source in PROJECT, checked_out(revision, scratch):
            cluster = stack.enter_context(our_cluster(4, source, Path(tempfile.mkdtemp(dir=scratch))))
            command = [sys.executable, "-P", __file__, revision, "--call", cluster.address]
            environment, pipe = os.environ | {"PYTHONPATH": str(source)}, subprocess.PIPE
            caller = subprocess.Popen(command, stdin=pipe, stdout=pipe, env=environment, text=True)
            callers.append(stack.enter_context(caller))
        names, _ = (json.loads(each.stdout.readline()) for each in callers)
        for name in names:
            if any(word in name for word in only):
                ratios = [ratio(callers, name, number) for number in range(3 + pair_count)][3:]
                low, middle, high = statistics.quantiles(ratios)
                print(f"{name}: {middle:.2f} x {revision} ({low:.2f} to {high:.2f})", flush=True)


def ratio(callers, name, number):
    rates = {}
    for caller in callers if number % 2 else reversed(callers):
        print(name, file=caller.stdin, flush=True)
        rates[caller] = float(caller.stdout.readline())
    return rates[callers[0]] / rates[callers[1]]


def take_turns(address):
    """Prints the names of the loads. Then runs a turn for each name on stdin, and prints its rate."""
    with Client(address, timeout=30) as kv, asyncio.Runner() as runner:
        asynchronous = AsyncClient(address)
        loads = loads_of(kv, asynchronous, runner)
        print(json.dumps(list(loads)), flush=True)
        for name in sys.stdin:
            first, began = next(NUMBERS), time.perf_counter()
            loads[name.strip()](began + TURN_S)
            print((next(NUMBERS) - first - 1) / (time.perf_counter() - began), flush=True)
        runner.run(asynchronous.close())


def loads_of(kv, asynchronous, runner):
    for name, policy in POLICIES.items():
        kv.fetch("PUT", f"/v1/limits/policies/{name}", policy)
    kv.fetch("PUT", "/v1/caches/bench", {"capacity": "16MiB"})
    loads, threads = {}, partial(in_threads, ThreadPoolExecutor(16))
    for style, run, client, limiter in (
        ("threads", threads, kv, Limiter(kv)),
        ("tasks", lambda *given: runner.run(in_tasks(*given)), asynchronous, AsyncLimiter(asynchronous)),
    ):
        for name, call in ("put", partial(client.put, value=VALUE)), ("get", client.get):
            loads |= {f"{name}, {many} {style}": partial(run, call, many) for many in (1, 16)}
        exact, ahead = checks_of(limiter)
        loads[f"exact limiter, 16 {style}"] = partial(run, exact, 16)
        loads[f"prefetching limiter, 16 {style}"] = partial(run, ahead, 16)
    loads["local limiter, 16 threads"] = partial(threads, Limiter("10000/second").allow, 16)
    for name, cache in ("local", Cache(1000)), ("shared", SharedCache(kv, "bench")):
        for number in range(100):
            cache.get_or_load(f"bench/{number}", str)
        loads[f"{name} cache hit"] = partial(threads, partial(cache.get_or_load, load=str), 1)
    loads["queue, 8 threads"] = partial(threads, partial(pass_job, kv.queue("bench")), 8)
    return loads


def checks_of(limiter):
    return lambda key: limiter.check(user=key), lambda key: limiter.check(key=key[-1])


def pass_job(queue, value):
    queue.put(value)
    with queue.take():
        pass


def in_threads(threads, call, caller_count, until):
    def run(_):
        while time.perf_counter() < until:
            call(f"bench/{next(NUMBERS) % 100}")

    list(threads.map(run, range(caller_count)))


async def in_tasks(call, caller_count, until):
    async def run():
        while time.perf_counter() < until:
            await call(f"bench/{next(NUMBERS) % 100}")

    await asyncio.gather(*(run() for _ in range(caller_count)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("revision")
    parser.add_argument("--pairs", type=int, default=30)
    parser.add_argument("--only", nargs="+", default=[""], metavar="WORD")
    parser.add_argument("--call", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.call:
        take_turns(options.call)
    else:
        compare(options.revision, options.pairs, options.only)
