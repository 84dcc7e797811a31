"""Times the everyday jobs of a Python program with our own client, beside the same jobs on etcd.

    python -m tests.bench.everyday --etcd /path/to/etcd [--client asyncio] [--tagged]
    python -m tests.bench.everyday --rows "scan 10" "put, see it" --callers 1 --revision HEAD~5
    python -m tests.bench.everyday --shards 16 --keys 100000
    python -m tests.bench.everyday --value-bytes 10000 --tls

Each store has three nodes with default settings, and one process whose callers share one client. They are
threads with `Client`, and etcd's use grpcio. With `--client asyncio` they are tasks with `AsyncClient`, and
etcd's use `grpc.aio`. etcd is called at its leader. A revision or another checkout runs with its own client
and nodes. The jobs are in `everyday_jobs.py`. `--tagged` runs those that touch several keys, with all keys
under one hash tag. These rows have a mean of their own.

All stores run at once and take short turns, because a shared machine changes its speed more slowly than that.
A ratio is the median of the rounds' ratios of this checkout's rate to the other store's. `ms` is the
processor time of a store's three servers for one job. A failed call ends the run.
"""

import argparse
import os
import select
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import product
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any, NamedTuple, get_args

import msgspec

from chaos.targets.local import PROJECT
from tests.bench.client_compare import System
from tests.bench.etcd_compare import Running, etcd_cluster, filesystem_of, machine, our_cluster
from tests.bench.everyday_callers import ClientKind, Setup, Tally, Turn
from tests.bench.everyday_jobs import JOBS
from tests.bench.revisions import source_of
from tests.support.certificates import Certificates

TAG = b"{everyday}"
FILL_S_MAX = 1800
OVERTIME_S_MAX = 120
"""How long a turn may outlast its seconds. The wait for a watch's event has no other deadline."""


class Row(NamedTuple):
    job: str
    caller_count: int


class Sample(NamedTuple):
    """One turn of one store."""

    per_s: float
    servers_ms: float


class Store(NamedTuple):
    name: str
    running: Running
    callers: subprocess.Popen[bytes]

    def take_turn(self, row: Row, seconds: float) -> Sample:
        before_s = sum(self.running.cpu_s().values())
        tallies = self.ask(Turn(*row, seconds), list[Tally], seconds + OVERTIME_S_MAX)
        servers_s = sum(self.running.cpu_s().values()) - before_s
        call_count = sum(tally.call_count for tally in tallies)
        return Sample(sum(tally.per_s for tally in tallies), 1000 * servers_s / call_count)

    def ask(self, order: Setup | Turn, answer: Any, timeout_s: float) -> Any:
        self.callers.stdin.write(msgspec.json.encode(order) + b"\n")
        self.callers.stdin.flush()
        if not select.select([self.callers.stdout], [], [], timeout_s)[0]:
            self.callers.kill()
            raise SystemExit(f"the callers of {self.name} have not finished within {timeout_s:.0f} s")
        if not (line := self.callers.stdout.readline()):
            raise SystemExit(f"a call to {self.name} has failed")
        return msgspec.json.decode(line, type=answer)


def main() -> None:
    options = parse_options()
    print(machine(options.directory))
    print(conditions(options), flush=True)
    with ExitStack() as stack:
        place = tempfile.TemporaryDirectory(dir=options.directory, prefix="everyday-")
        scratch = Path(stack.enter_context(place))
        tls = Certificates(scratch / "certificates", "target") if options.tls else None
        systems = systems_of(options, scratch, tls)
        stores = [stack.enter_context(filled(system, options, scratch, tls)) for system in systems]
        compare(stores, options)


def compare(stores: Sequence[Store], options: argparse.Namespace) -> None:
    """Print each row when it is done, and then the means. The first store is compared with the others."""
    names = [Path(store.name).name[-12:] for store in stores]
    headings = [f"{name}/s" for name in names] + [f"x {name}" for name in names[1:]]
    headings += [f"{name} ms" for name in names]
    print(f"\n{'row':<26} callers", *(f"{heading:>10}" for heading in headings))
    ratios: dict[str, list[float]] = {}
    for row in map(Row._make, product(options.rows, options.callers)):
        samples = measure(stores, row, options.rounds, options.seconds)
        job = f"{row.job}, tagged" if options.tagged else row.job
        own_ratios = [ratio(samples[0], theirs) for theirs in samples[1:]]
        ratios[f'"{job}" with {row.caller_count}'] = own_ratios
        cells = [f"{median(each.per_s for each in rounds):.0f}" for rounds in samples]
        cells += [f"{each:.2f}" for each in own_ratios]
        cells += [f"{median(each.servers_ms for each in rounds):.2f}" for rounds in samples]
        columns = (cell.rjust(max(10, len(heading))) for cell, heading in zip(cells, headings, strict=True))
        print(f"{job:<26} {row.caller_count:>7}", *columns, flush=True)
    print()
    for index, store in enumerate(stores[1:]):
        print(summary(store.name, {row: each[index] for row, each in ratios.items()}))


def measure(stores: Sequence[Store], row: Row, round_count: int, seconds: float) -> list[list[Sample]]:
    """For each store, its sample of each round."""
    turns: list[tuple[Store, list[Sample]]] = [(store, []) for store in stores]
    for number in range(round_count):
        # Reverse the order in every other round, so that a machine that slows down favours no store.
        for store, samples in turns if number % 2 == 0 else reversed(turns):
            samples.append(store.take_turn(row, seconds))
    return [samples for _, samples in turns]


def ratio(ours: Sequence[Sample], theirs: Sequence[Sample]) -> float:
    return median(own.per_s / other.per_s for own, other in zip(ours, theirs, strict=True))


def summary(name: str, ratios: dict[str, float]) -> str:
    worst = min(ratios, key=ratios.__getitem__)
    return (
        f"{sum(each >= 1 for each in ratios.values())} of {len(ratios)} rows reach {name}; "
        f"geometric mean {geometric_mean(ratios.values()):.2f}; the worst is {worst}: {ratios[worst]:.2f}"
    )


def systems_of(options: argparse.Namespace, scratch: Path, tls: Certificates | None) -> list[System]:
    def ours(name: str, source: Path) -> System:
        return System(name, partial(our_cluster, options.shards, source, tls=tls), "ours", source)

    return [
        ours("kvstore", PROJECT),
        System("etcd", partial(etcd_cluster, options.etcd, tls=tls), "etcd"),
        *(ours(each, source_of(each, scratch)) for each in options.revision),
    ]


@contextmanager
def filled(
    system: System, options: argparse.Namespace, scratch: Path, tls: Certificates | None
) -> Iterator[Store]:
    """Start the system and its callers' process, and store the keys."""
    with (
        system.start(Path(tempfile.mkdtemp(dir=scratch))) as running,
        caller_process(system.source, scratch) as callers,
    ):
        setup = Setup(
            system.api,
            running.address,
            options.client,
            options.keys,
            options.value_bytes,
            tag=TAG if options.tagged else b"",
            ca=tls.ca if tls else None,
            token=require_token(running, tls) if tls and system.api == "ours" else None,
        )
        store = Store(system.name, running, callers)
        store.ask(setup, None, FILL_S_MAX)
        yield store


def caller_process(source: Path, scratch: Path) -> subprocess.Popen[bytes]:
    """It imports `kvstore` from `source`, and the jobs from here, though a checkout has its own `tests`."""
    package_only = Path(tempfile.mkdtemp(dir=scratch))
    (package_only / "kvstore").symlink_to(source / "kvstore")
    command = [sys.executable, "-P", "-m", "tests.bench.everyday_callers"]
    environment = os.environ | {"PYTHONPATH": f"{package_only}{os.pathsep}{PROJECT}"}
    return subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def require_token(running: Running, tls: Certificates) -> str:
    """Turn authentication on. Returns the token of a user who is no administrator, so that grants are
    checked."""

    def kvctl(*arguments: str) -> str:
        command = [sys.executable, "-m", "kvstore.cli", "--endpoints", running.http_url, "--ca", tls.ca]
        return subprocess.check_output([*command, *arguments], cwd=PROJECT, text=True, timeout=60).strip()

    kvctl("role", "set", "app", "read", "write", "lock")
    token = kvctl("user", "add", "app", "--role", "app")
    kvctl("auth", "enable")
    return token


def conditions(options: argparse.Namespace) -> str:
    text = (
        f"{options.client}, {options.shards} shards, {options.keys:,} keys of {options.value_bytes:,} bytes"
    )
    return text + ("; all stores have TLS, but only ours checks a token" if options.tls else "")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--etcd", default=shutil.which("etcd"), metavar="BINARY", help="default: in the PATH")
    parser.add_argument("--client", choices=get_args(ClientKind), default="threads")
    parser.add_argument("--rows", nargs="+", choices=JOBS, metavar="JOB", help="; ".join(JOBS))
    parser.add_argument("--tagged", action="store_true", help="all keys have one hash tag")
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 16])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.7, help="of one turn")
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--keys", type=int, default=10_000, help="a multiple of 1000")
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--tls", action="store_true", help="for clients and peers; ours also needs a token")
    parser.add_argument(
        "--revision", action="append", default=[], metavar="REV", help="or a checkout, to measure too"
    )
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    if not options.etcd:
        parser.error("no etcd is in the PATH: name one by --etcd")
    if options.keys not in range(1000, 1_000_001, 1000):
        parser.error(f"--keys must be a multiple of 1000 up to a million, not {options.keys}")
    if min(options.rounds, options.value_bytes, *options.callers) < 1:
        parser.error("--rounds, --value-bytes and --callers must be at least 1")
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        parser.error(f"{options.directory} is in memory; name a directory on a disk")
    usual = [name for name, job in JOBS.items() if job.has_several_keys or not options.tagged]
    options.rows = options.rows or usual
    return options


if __name__ == "__main__":
    main()
