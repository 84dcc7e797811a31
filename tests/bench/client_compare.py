"""Compares this store, redis and etcd as a Python program sees them through their usual clients.

    python -m tests.bench.client_compare --etcd /path/to/etcd
    python -m tests.bench.client_compare --styles async --kinds put --callers 64 --shards 4 --revision HEAD~5

Needs `pip install -e '.[bench]'` and redis-server. The systems are `AsyncClient` and `Client` with a cluster
of three nodes, with each number of shards; redis-py with one redis-server that syncs every write; and, over
threads only, etcd3gw with three etcds. A revision is taken from git and runs with its own client and nodes.
The callers (tasks or threads) share one client, as its documentation advises, and put or get 64-byte values
of random keys one after another. In each round every system is started on an empty directory, measured and
stopped, so that no two run at the same time. On a shared machine, look at the ratios and the processor time
of a call: that of the calling process, and that of all servers.
"""

import argparse
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from chaos.targets.local import PROJECT, free_ports
from tests.bench.callers import Case, Job, Sample
from tests.bench.etcd_compare import Running, etcd_cluster, filesystem_of, machine, our_cluster
from tests.bench.revisions import checked_out

KINDS = ("put", "get")
STYLES = ("async", "threads")


class System(NamedTuple):
    name: str
    start: Callable[[Path], AbstractContextManager[Running]]
    """Starts the system on an empty directory."""
    api: str
    """The client library to use."""
    source: Path = PROJECT
    """Where the callers import `kvstore` from."""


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


def measure(system: System, cases: list[Case], seconds: float, scratch: Path) -> list[Sample]:
    with tempfile.TemporaryDirectory(dir=scratch) as place, system.start(Path(place)) as running:
        job = Job(system.api, running.address, running.pids, cases, seconds)
        # With -m, the working directory comes first in the module search path.
        printed = subprocess.check_output(
            [sys.executable, "-m", "tests.bench.callers", json.dumps(job)],
            cwd=system.source,
            env=os.environ | {"PYTHONPATH": str(PROJECT)},
        )
    return [Sample(*each) for each in json.loads(printed)]


def report(samples: dict[tuple[str, Case], list[Sample]], systems: Sequence[System]) -> None:
    """Medians over the rounds, and the ratio to redis in the same round."""
    columns = f"{'calls/s':>8} {'p50 ms':>7} {'p99 ms':>7} {'client us':>9} {'server us':>9} {'of redis':>8}"
    print(f"\n{'':30} {columns}")
    for case in dict.fromkeys(case for _, case in samples):
        for system in systems:
            found = samples.get((system.name, case))
            if not found:
                continue
            middle = Sample(*(statistics.median(column) for column in zip(*found, strict=True)))
            line = f"{case.style:<8}{case.kind:<4}{case.callers:>4} {system.name:<13}"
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
    parser.add_argument("--shards", type=int, nargs="*", default=[4, 16])
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 16, 64, 256])
    parser.add_argument("--styles", nargs="+", choices=STYLES, default=STYLES)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument(
        "--revision", action="append", default=[], metavar="REV", help="a git revision to compare with"
    )
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--only-ours", action="store_true")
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
            # Reverse the order in every other round, so that a machine that slows down favours no system.
            for system in systems if number % 2 == 0 else reversed(systems):
                own = [case for case in cases if case.style != "async" or system.api != "etcd"]
                for case, sample in zip(own, measure(system, own, options.seconds, scratch), strict=True):
                    samples.setdefault((system.name, case), []).append(sample)
                print(f"round {number + 1} of {options.rounds}: {system.name} is done", flush=True)
    report(samples, systems)


def systems_of(options: Any, scratch: Path) -> list[System]:
    sources = {"kvstore": PROJECT} | {each: checked_out(each, scratch) for each in options.revision}
    systems = [
        System(f"{name}/{shards}", partial(our_cluster, shards, source), "ours", source)
        for shards in options.shards
        for name, source in sources.items()
    ]
    if options.only_ours:
        return systems
    if shutil.which("redis-server"):
        print(redis_parser())
        systems.append(System("redis", redis_server, "redis"))
    else:
        print("redis-server is not in the PATH: left out")
    if not options.etcd:
        print("no etcd in the PATH or by --etcd: left out")
    elif "threads" in options.styles:
        systems.append(System("etcd", partial(etcd_cluster, options.etcd), "etcd"))
    return systems


def redis_parser() -> str:
    import redis.utils

    if redis.utils.HIREDIS_AVAILABLE:
        return f"redis-py {redis.__version__} with hiredis"
    return f"WARNING: redis-py {redis.__version__} runs without hiredis, which makes it slower than usual"


if __name__ == "__main__":
    main()
