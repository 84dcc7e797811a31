"""Compares transactions that read and then write, and reads of several keys, with those of etcd.

    python -m tests.bench.contention --etcd /path/to/etcd
    python -m tests.bench.contention --kinds transfer --accounts 2 --callers 8 --rounds 1 --revision HEAD~5
    python -m tests.bench.contention --kinds transfer purchase --accounts 2 --nodes 6

A `transfer` moves money between two random accounts, by `transact`. The first two accounts lie in two shards,
unless `--tagged` puts all keys under one hash tag. In a `purchase` each caller moves money from a wallet of
its own to one shared count. These callers are threads in up to four processes, and give a call 5 s. A
`get_all` reads some of 10,000 keys with values of 100 bytes, and its callers are threads of one process.

The systems take turns, each on a new cluster, and only one runs at a time. etcd has three members, and is
called at its leader by grpcio. A revision or another checkout runs with its own client and nodes.

`keys` is the number of accounts, of wallets, or of keys in one read. `slowest` is the calls of the unluckiest
caller, as a share of the mean. The rate and that share count only the round itself; the other figures include
the calls that outlast it. `servers' ms` is the processor time of all servers for one successful call.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple, get_args

import msgspec

from chaos.targets.local import PROJECT
from kvstore.placement import ShardMap
from tests.bench.client_compare import System
from tests.bench.contention_callers import OPENING, Fill, Kind, Order, Run, Tally, Total, Workload
from tests.bench.etcd_compare import etcd_cluster, filesystem_of, machine, our_cluster
from tests.bench.revisions import source_of

SHARDS = 4
PROCESSES_MAX = 4
WARM_UP_S = 0.3


class Row(NamedTuple):
    workload: Workload
    caller_count: int


class Sample(NamedTuple):
    """One round of one system in one row."""

    tallies: list[Tally]
    servers_cpu_s: float


class CallerProcesses(NamedTuple):
    processes: Sequence[subprocess.Popen[bytes]]

    def fill(self) -> None:
        self._ask([Fill()], None)

    def totals(self) -> set[int]:
        """The sum of all balances, as each process reads it."""
        return set(self._ask([Total()] * len(self.processes), int))

    def run(self, caller_count: int, seconds: float) -> list[Tally]:
        used, end_s = min(caller_count, len(self.processes)), time.monotonic() + seconds
        orders = [Run(list(range(first, caller_count, used)), end_s) for first in range(used)]
        return [tally for tallies in self._ask(orders, list[Tally]) for tally in tallies]

    def _ask(self, orders: Sequence[Order], answer: Any) -> list[Any]:
        """Give the first processes one order each, and wait for all their answers."""
        asked = self.processes[: len(orders)]
        for process, order in zip(asked, orders, strict=True):
            process.stdin.write(msgspec.json.encode(order) + b"\n")
            process.stdin.flush()
        return [msgspec.json.decode(process.stdout.readline(), type=answer) for process in asked]


@contextmanager
def caller_processes(
    system: System, address: str, workload: Workload, count: int
) -> Iterator[CallerProcesses]:
    command = [sys.executable, "-P", str(PROJECT / "tests/bench/contention_callers.py")]
    command += [system.api, address, msgspec.json.encode(workload).decode()]
    environment, pipe = os.environ | {"PYTHONPATH": str(system.source)}, subprocess.PIPE
    start = partial(subprocess.Popen, command, env=environment, stdin=pipe, stdout=pipe)
    with ExitStack() as stack:
        yield CallerProcesses([stack.enter_context(start()) for _ in range(count)])


def measure(
    system: System, workload: Workload, caller_counts: Sequence[int], seconds: float, scratch: Path
) -> dict[Row, Sample]:
    samples = {}
    process_count = 1 if workload.kind == "get_all" else min(PROCESSES_MAX, max(caller_counts))
    with (
        tempfile.TemporaryDirectory(dir=scratch) as place,
        system.start(Path(place)) as running,
        caller_processes(system, running.address, workload, process_count) as callers,
    ):
        callers.fill()
        opening = callers.totals()  # Also connects each process.
        callers.run(1, WARM_UP_S)
        for count in caller_counts:
            before_s = sum(running.cpu_s().values())
            tallies = callers.run(count, seconds)
            samples[Row(workload, count)] = Sample(tallies, sum(running.cpu_s().values()) - before_s)
        if opening | callers.totals() != {OPENING * workload.key_count}:
            raise SystemExit(f"{system.name} has lost or made money")
    return samples


def report(samples: dict[Row, dict[str, list[Sample]]], seconds: float) -> None:
    print(
        f"\n{'kind':<8} {'keys':>6} {'callers':>7} {'system':<12} {'calls/s':>9} {'x etcd':>7} "
        f"{'attempts':>9} {'p99 ms':>8} {'slowest':>8} {'failures':>9} {"servers' ms":>12}"
    )
    for (workload, caller_count), systems in samples.items():
        etcd_per_s = _per_s(systems["etcd"], seconds)
        for name, rounds in systems.items():
            per_s = _per_s(rounds, seconds)
            ratio = f"{per_s / etcd_per_s:.2f}" if etcd_per_s else "-"
            row = f"{workload.kind:<8} {workload.size:>6} {caller_count:>7} {name[-12:]:<12}"
            print(f"{row} {per_s:>9.1f} {ratio:>7} {_costs(rounds)}")


def _per_s(rounds: Sequence[Sample], seconds: float) -> float:
    return fmean(sum(tally.in_time for tally in each.tallies) for each in rounds) / seconds


def _costs(rounds: Sequence[Sample]) -> str:
    """The columns from `attempts` on."""
    tallies = [tally for each in rounds for tally in each.tallies]
    successes = max(1, sum(tally.successes for tally in tallies))
    attempts = sum(tally.attempts for tally in tallies) / successes
    times_ms = sorted(ms for tally in tallies for ms in tally.times_ms)
    p99_ms = times_ms[len(times_ms) * 99 // 100]
    counts = [[tally.in_time for tally in each.tallies] for each in rounds]
    slowest = median(min(each) / (fmean(each) or 1) for each in counts)
    failures = sum(tally.failures for tally in tallies)
    cpu_ms = 1000 * sum(each.servers_cpu_s for each in rounds) / successes
    return f"{attempts:>9.2f} {p99_ms:>8.0f} {slowest:>8.2f} {failures:>9} {cpu_ms:>12.2f}"


def workloads_of(options: argparse.Namespace) -> dict[Workload, list[int]]:
    """Each workload, with its numbers of callers."""
    prefix = "{bank}/" if options.tagged else "bank/"
    first_shards = set(map(ShardMap(SHARDS).shard_of, Workload("transfer", 2, prefix).keys()))
    assert len(first_shards) == (1 if options.tagged else 2), "only a hash tag makes a transfer one entry"
    workloads = {Workload("transfer", count, prefix): options.callers for count in options.accounts}
    workloads[Workload("purchase", max(options.callers), prefix)] = options.callers
    workloads |= {Workload("get_all", count, prefix): options.readers for count in options.read_keys}
    return {workload: counts for workload, counts in workloads.items() if workload.kind in options.kinds}


def systems_of(options: argparse.Namespace, scratch: Path) -> list[System]:
    sources = {"kvstore": PROJECT} | {each: source_of(each, scratch) for each in options.revision}
    return [
        System("etcd", partial(etcd_cluster, options.etcd), "etcd"),
        *(
            System(name, partial(our_cluster, SHARDS, source, nodes=options.nodes), "ours", source)
            for name, source in sources.items()
        ),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--etcd", default=shutil.which("etcd"), metavar="BINARY", help="default: in the PATH")
    parser.add_argument("--kinds", nargs="+", choices=get_args(Kind), default=["transfer", "get_all"])
    parser.add_argument("--accounts", type=int, nargs="+", default=[2, 10, 10_000])
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 8, 64], help="that write")
    parser.add_argument("--read-keys", type=int, nargs="+", default=[2, 20], help="in one get_all")
    parser.add_argument("--readers", type=int, nargs="+", default=[16], help="callers of get_all")
    parser.add_argument("--tagged", action="store_true", help="all keys have one hash tag")
    parser.add_argument("--nodes", type=int, default=3, help="of this store")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument(
        "--revision", action="append", default=[], metavar="REV", help="or a checkout, to measure too"
    )
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    if not options.etcd:
        parser.error("no etcd is in the PATH: name one by --etcd")
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{options.directory} is in memory; name a directory on a disk")
    print(machine(options.directory))
    samples: dict[Row, dict[str, list[Sample]]] = {}
    with tempfile.TemporaryDirectory(dir=options.directory, prefix="contention-") as name:
        scratch = Path(name)
        systems = systems_of(options, scratch)
        for number in range(options.rounds):
            for workload, counts in workloads_of(options).items():
                # Reverse the order in every other round, so that a machine that slows down favours no system.
                for system in systems if number % 2 == 0 else reversed(systems):
                    for row, sample in measure(system, workload, counts, options.seconds, scratch).items():
                        samples.setdefault(row, {}).setdefault(system.name, []).append(sample)
            print(f"round {number + 1} of {options.rounds} is done", flush=True)
    report(samples, options.seconds)


if __name__ == "__main__":
    main()
