"""Measures transactions that read a range, and what they do to a writer of that range.

    python -m tests.bench.txn_ranges

A transaction scans or counts the range, and puts a key beside it. It runs alone, and then beside another
process that overwrites a key of the range without a pause. That makes each scan conflict, but no count.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from itertools import product
from pathlib import Path
from statistics import median

from chaos.targets.local import PROJECT
from kvstore.client import Client, Conflict, Transaction
from tests.bench.etcd_compare import machine, our_cluster

SHARDS = 4


def times_ms(call: Callable[[], object], seconds: float) -> list[float]:
    """The sorted times of the calls that have succeeded."""
    times, end = [], time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        with suppress(Conflict):
            call()
            times.append((time.perf_counter() - began) * 1000)
    return sorted(times)


def overwrite(address: str, key: str, seconds: float) -> str:
    with Client(address) as kv:
        times = times_ms(lambda: kv.put(key, "new"), seconds)
    return f"{len(times) / seconds:>7.0f} {times[len(times) * 99 // 100]:>7.1f}"


def measure(address: str, prefix: str, size: int, seconds: float, writer: ProcessPoolExecutor) -> None:
    def row(name: str) -> str:
        return f"{prefix:<12} {size:>5} {name:<6}"

    with Client(address, timeout=seconds) as kv:
        with kv.batch(timeout=60) as batch:
            for number in range(size):
                batch.put(f"{prefix}{number:04}", "x" * 100)
        writing = (overwrite, address, f"{prefix}0000", seconds)
        print(row("none"), " " * 18, writer.submit(*writing).result())
        for name in ("count", "scan"):

            def body(t: Transaction, name: str = name) -> None:
                getattr(t, name)(prefix=prefix)
                t.put(f"beside/{prefix}", "")

            alone = times_ms(lambda: kv.transact(body), seconds)
            written = writer.submit(*writing)
            beside = times_ms(lambda: kv.transact(body), seconds)
            print(row(name), f"{median(alone):>8.1f} {len(beside) / seconds:>9.0f}", written.result())


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    print(machine(options.directory))
    print(
        f"{'range':<12} {'keys':>5} {'read':<6} {'alone ms':>8} {'beside /s':>9} {'puts/s':>7} {'p99 ms':>7}"
    )
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as place,
        our_cluster(SHARDS, PROJECT, Path(place)) as running,
        ProcessPoolExecutor(1) as writer,
    ):
        for name, size in product(("{tag}", "plain"), (10, 1000)):
            measure(running.address, f"{name}/{size}/", size, options.seconds, writer)


if __name__ == "__main__":
    main()
