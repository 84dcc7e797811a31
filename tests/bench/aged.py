"""The headline benchmark: YCSB and a load like that of Kubernetes, in a small and a large store, beside etcd.

    python -m tests.bench.aged --chart docs/beside_etcd.svg
    python -m tests.bench.aged --keys 20000 --minutes 0.2 --rows E

Needs Go, and with the defaults about 45 minutes, 15 GiB of disk and 10 GiB of memory. Each store is three
processes, whose addresses etcd's Go client gets, with 64 callers (`load_aged.go`). The settings are the
defaults, except that etcd's quota is raised so that the keys fit. Both stores get the same fill and the same
churn. Then they are measured in turns, each time after both have finished their background work. A call that
fails, a wrong count or a missing event ends the run.
"""

import argparse
import os
import re
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from chaos.targets.local import PROJECT
from kvstore.core.placement.auto import auto_shards
from tests.bench import chart
from tests.bench.etcd_compare import Running, System, etcd_cluster, machine, our_cluster, report, sample
from tests.bench.load import ETCD_VERSION, Load

ROWS = {
    "A": "YCSB A: half updates",
    "B": "YCSB B: 5 % updates",
    "C": "YCSB C: only reads",
    "D": "YCSB D: newest keys",
    "F": "YCSB F: read, then write",
    "E": "YCSB E: short scans",
    "Kubernetes": "like Kubernetes",
}
CALLERS = 64
STEADY_S = 15
"""Kubernetes' load runs for this long before it is measured, so that its lists meet their own history."""
IDLE_CORES = 0.15
SETTLE_S_MAX = 60


def settle(stores: list[Running]) -> None:
    """Waits until the stores are idle, so that the compactions of one do not slow down the other."""
    used_s = 0.0
    for _ in range(2 * SETTLE_S_MAX):
        before_s, used_s = used_s, sum(sum(each.cpu_s().values()) for each in stores)
        if used_s - before_s < IDLE_CORES / 2:
            return
        time.sleep(0.5)
    print(f"  warning: still busy after {SETTLE_S_MAX} s")


def warm(directory: Path) -> None:
    """Reads a store's files into the page cache, because some virtual machines drop pages that are idle."""
    buffer = bytearray(1 << 20)
    for path in directory.rglob("*"):
        if path.suffix == ".sst" or path.name == "db":
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                while file.readinto(buffer):
                    pass


def disk_mib(directory: Path) -> int:
    """Counts each file once, although a checkpoint, as of a scrub, has hard links to a tablet's files."""
    blocks = {}
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                found = Path(folder, name).stat()
                blocks[found.st_ino] = found.st_blocks
    return sum(blocks.values()) * 512 >> 20


@contextmanager
def disk_peaks(places: list[Path]) -> Iterator[dict[Path, int]]:
    peaks, ended = dict.fromkeys(places, 0), threading.Event()

    def watch() -> None:
        while not ended.wait(2):
            peaks.update({place: max(peak, disk_mib(place)) for place, peak in peaks.items()})

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield peaks
    finally:
        ended.set()


def footprint(store: Running, directory: Path, disk_peak_mib: int) -> str:
    statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in store.pids)
    peak, heap = (
        max(map(int, re.findall(rf"{name}:\s+(\d+)", statuses))) >> 10 for name in ("VmHWM", "RssAnon")
    )
    disk = (
        f"disk {disk_mib(directory) // len(store.pids):,} MiB, at most {disk_peak_mib // len(store.pids):,}"
    )
    return f"peak memory {peak:,} MiB, now {heap:,} MiB without mapped files; {disk}"


def bar(row: str, ours: System, etcd: System) -> chart.Row:
    own, theirs = ([each.per_s for each in system.samples[row]] for system in (ours, etcd))
    ratio = statistics.median(a / b for a, b in zip(own, theirs, strict=True))
    return chart.Row(ROWS[row], statistics.median(own), statistics.median(theirs), ratio)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, nargs="+", default=[100_000, 1_000_000], help="multiples of 100")
    parser.add_argument("--minutes", type=float, default=10, help="of churn, at 1,000 writes a second")
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--chart", type=Path, help="draw the rates into this SVG file")
    options = parser.parse_args()
    if any(each <= 0 or each % 100 for each in options.keys):
        parser.error(f"--keys must be positive multiples of 100, not {options.keys}")
    print(machine(options.directory), flush=True)
    os.environ["ETCD_QUOTA_BACKEND_BYTES"] = str(8 << 30)
    parts = {f"{keys:,} keys of 1 KB": compare(keys, options) for keys in options.keys}
    if options.chart:
        options.chart.write_text(
            chart.draw("Operations a second", ("kvstore", f"etcd {ETCD_VERSION[1:]}"), parts)
        )


def compare(keys: int, options: argparse.Namespace) -> list[chart.Row]:
    load = Load(options.directory / "kvstore-bench", keys)
    etcd = System(f"etcd {ETCD_VERSION[1:]}", "aged", partial(etcd_cluster, str(load.etcd)))
    ours = System("kvstore", "aged", partial(our_cluster, auto_shards(3, 3), PROJECT, etcd=True), (etcd,))
    systems = [etcd, ours]
    with ExitStack() as stack:
        scratch = partial(tempfile.TemporaryDirectory, dir=options.directory, prefix="aged-")
        places = [Path(stack.enter_context(scratch())) for _ in systems]
        stores = [stack.enter_context(each.start(place)) for each, place in zip(systems, places, strict=True)]
        peaks = stack.enter_context(disk_peaks(places))
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda store: load.age(store.address, 60 * options.minutes), stores))
        print(f"filled with {keys:,} keys, and aged", flush=True)
        turns = list(zip(systems, stores, strict=True))
        for row in options.rows:
            for place in places:
                warm(place)
            for number in range(options.rounds):
                for system, store in reversed(turns) if number % 2 else turns:
                    settle(stores)
                    run = partial(load.measure, "aged", ",".join(store.etcd_ports.values()), row, CALLERS)
                    if row == "Kubernetes" and not number:
                        run(STEADY_S)
                    sample(system, store, row, partial(run, options.seconds))
        report(systems, options.rows)
        settle(stores)
        for system, store, place in zip(systems, stores, places, strict=True):
            print(f"a node of {system.name}: {footprint(store, place, peaks[place])}")
    return sorted(bar(row, ours, etcd) for row in options.rows)


if __name__ == "__main__":
    main()
