"""Runs jobs that do nothing through `kv.queue`, RQ and Dramatiq, in turns; prints the rates and their ratios.

    python -m tests.bench.queue_compare
    python -m tests.bench.queue_compare --rounds 1 --jobs 20 --workers 1 --producers 1

Needs redis-server, and the extra `bench`. Redis is one process without a replica, with `appendfsync always`.
The store is three nodes with default settings. `queue.work` and Dramatiq's `dramatiq` have the same number
of processes, with eight threads in each. RQ's workers have no threads: `rq worker` forks for each job, and
its `SimpleWorker` does not.

The workers are started, and warmed by some jobs. Then each producer, a thread of this process, puts jobs one
by one while the workers run. `puts/s` is their rate, and `jobs/s` counts until the last job has run. A job
appends its start time to a file, by which it is counted. `lone job` is the median time from a put until an
idle worker begins it.
"""

import argparse
import os
import shutil
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import kvstore
from chaos.targets.local import LocalCluster
from kvstore.client import Client
from kvstore.node.features import SUPPORTED
from tests.bench.etcd_compare import filesystem_of, machine
from tests.programs.redis.servers import real_redis
from tests.support.releases import check_out

VALUE = "v" * 64
RUN_S_MAX = 120
SHARDS = 4
"""What `shards: auto` gives three nodes. This file also runs in older checkouts, whose modules differ."""
WORK = """
import os, struct, time

def work(value):
    began = time.monotonic()
    with open(os.environ["DONE"], "ab") as done:
        done.write(struct.pack("d", began))
"""
OUR_WORKER = """
import sys
from kvstore.client import Client
from jobs import work

Client(*sys.argv[1:]).queue("default").work(lambda job: work(job.value), concurrency=8)
"""
ACTORS = """
import os
import dramatiq
from dramatiq.brokers.redis import RedisBroker
import jobs

dramatiq.set_broker(RedisBroker(url=os.environ["REDIS_URL"]))
work = dramatiq.actor(jobs.work)
"""

type Put = Callable[[], object]
type Sample = tuple[float, ...]


@contextmanager
def running(directory: Path, count: int, *arguments: str, **variables: str) -> Iterator[None]:
    environment = os.environ | variables | {"DONE": str(directory / "done")}
    with ExitStack() as stack:
        log = stack.enter_context((directory / "workers.log").open("w"))
        for _ in range(count):
            command = [sys.executable, *arguments]
            worker = subprocess.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log)
            stack.enter_context(worker)
            stack.callback(end, worker)
        yield


def end(worker: subprocess.Popen) -> None:
    worker.terminate()
    try:
        worker.wait(5)
    except subprocess.TimeoutExpired:  # RQ's worker sometimes outlives a SIGTERM
        worker.kill()


@contextmanager
def synced_redis(directory: Path) -> Iterator[str]:
    with real_redis(directory, "--appendonly", "yes", "--appendfsync", "always") as server:
        yield f"redis://{server.address}/0"


@contextmanager
def ours(directory: Path, workers: int) -> Iterator[Put]:
    code = str(Path(kvstore.__file__).parents[1])
    with LocalCluster(directory, shards=SHARDS, environment={"PYTHONPATH": code}) as cluster:
        cluster.start()
        cluster.wait_until_served(60)
        endpoints = list(cluster.client.values())
        with Client(*endpoints) as kv:
            cluster.wait_until(
                lambda: kv.fetch("GET", "/v1/cluster")["feature_level"] == SUPPORTED, 60, "the level"
            )
            with running(directory, workers, "-c", OUR_WORKER, *endpoints, PYTHONPATH=code):
                yield partial(kv.queue("default").put, VALUE)


@contextmanager
def by_rq(kind: str, directory: Path, workers: int) -> Iterator[Put]:
    import redis
    import rq

    with (
        synced_redis(directory) as url,
        running(directory, workers, "-m", "rq.cli", "worker", "--url", url, "--quiet", "-w", kind),
    ):
        yield partial(rq.Queue(connection=redis.Redis.from_url(url)).enqueue, "jobs.work", VALUE)


@contextmanager
def by_dramatiq(directory: Path, workers: int) -> Iterator[Put]:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    (directory / "actors.py").write_text(ACTORS)
    with (
        synced_redis(directory) as url,
        running(directory, 1, "-m", "dramatiq", "actors", "-p", str(workers), "-t", "8", REDIS_URL=url),
    ):
        actor = dramatiq.actor(lambda value: None, actor_name="work", broker=RedisBroker(url=url))
        yield partial(actor.send, VALUE)


SYSTEMS = {
    "kv.queue": ours,
    "RQ": partial(by_rq, "rq.worker.Worker"),
    "RQ, SimpleWorker": partial(by_rq, "rq.worker.SimpleWorker"),
    "Dramatiq": by_dramatiq,
}


def run(put: Put, count: int, producers: int, done: Path) -> tuple[float, float]:
    """Returns the rates of the puts and of the jobs."""
    wanted, began = done.stat().st_size + 8 * count, time.monotonic()
    with ThreadPoolExecutor(producers) as threads:
        list(threads.map(lambda first: [put() for _ in range(first, count, producers)], range(producers)))
    put_s = time.monotonic() - began
    while done.stat().st_size < wanted:
        if time.monotonic() - began > RUN_S_MAX:
            raise SystemExit(f"the jobs did not run:\n{done.with_name('workers.log').read_text()[-2000:]}")
        time.sleep(0.005)
    return count / put_s, count / (time.monotonic() - began)


def lone_ms(put: Put, done: Path) -> float:
    time.sleep(0.02)
    size, began = done.stat().st_size, time.monotonic()
    put()
    while done.stat().st_size == size and time.monotonic() - began < RUN_S_MAX:
        time.sleep(0.005)
    return 1000 * (struct.unpack("d", done.read_bytes()[size:])[0] - began)


def measure(name: str, options: argparse.Namespace) -> Sample:
    count = max(1, options.jobs // 10) if name.startswith("RQ") else options.jobs
    with tempfile.TemporaryDirectory(dir=options.directory) as place:
        done = Path(place, "done")
        done.touch()
        done.with_name("jobs.py").write_text(WORK)
        with SYSTEMS[name](Path(place), options.workers) as put:
            run(put, max(1, count // 4), options.producers, done)
            rates = run(put, count, options.producers, done)
            return *rates, statistics.median(lone_ms(put, done) for _ in range(min(count, 100)))


def measure_revision(revision: str) -> Sample:
    """Run this file in the tree of another commit."""
    with tempfile.TemporaryDirectory() as place:
        shutil.copy(__file__, check_out(revision, Path(place)) / "tests/bench")
        command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--measure", "kv.queue"]
        return tuple(map(float, subprocess.check_output(command, cwd=place).split()))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--jobs", type=int, default=3000, help="RQ gets a tenth of them")
    parser.add_argument("--workers", type=int, default=4, help="processes")
    parser.add_argument("--producers", type=int, default=32, help="threads")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--revision", help="also measure the nodes and clients of this commit")
    parser.add_argument("--without-rq", action="store_true")
    parser.add_argument("--only-ours", action="store_true")
    parser.add_argument("--measure", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{options.directory} is in memory; name a directory on a disk")
    if options.measure:
        print(*measure(options.measure, options))
        return
    print(machine(options.directory))
    names = [name for name in SYSTEMS if not (options.without_rq and name.startswith("RQ"))]
    names = ["kv.queue"] if options.only_ours else names
    samples: dict[str, list[Sample]] = {name: [] for name in (*names, options.revision) if name}
    for number in range(options.rounds):
        for name in samples if number % 2 == 0 else reversed(samples):
            samples[name].append(measure(name, options) if name in SYSTEMS else measure_revision(name))
            print(f"round {number + 1}: {name}: {samples[name][-1][1]:,.0f} jobs/s", flush=True)
    rates = {
        name: [statistics.median(each) for each in zip(*found, strict=True)]
        for name, found in samples.items()
    }
    print("\n| queue | puts/s | jobs/s | `kv.queue` is times that | lone job, ms |\n|---|---|---|---|---|")
    for name, (puts, jobs, lone) in rates.items():
        print(f"| {name} | {puts:,.0f} | {jobs:,.0f} | {rates['kv.queue'][1] / jobs:.2f} | {lone:.1f} |")


if __name__ == "__main__":
    main()
