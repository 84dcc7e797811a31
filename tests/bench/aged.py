"""The headline benchmark: YCSB and a load like that of Kubernetes, in a large store after churn, beside etcd.

    python -m tests.bench.aged --chart docs/beside_etcd.svg
    python -m tests.bench.aged --keys 20000 --minutes 0.2 --rows E

Needs Go, and with the defaults about 25 minutes, 15 GiB of disk and 10 GiB of memory. Each store is three
processes, called at its leader by etcd's Go client with 64 callers (`load_aged.go`). The settings are the
defaults, except that etcd's quota is raised so that the keys fit. Both stores get the same fill and the same
churn. Then they are measured in turns, each time after both have finished their background work. A call that
fails, a wrong count or a missing event ends the run.
"""

import argparse
import os
import re
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from chaos.targets.local import PROJECT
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
    # This row comes last, because it compacts the history that the churn has left.
    "Kubernetes": "like Kubernetes",
}
CALLERS = 64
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


def footprint(store: Running, directory: Path) -> str:
    statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in store.pids)
    peak, heap = (
        max(map(int, re.findall(rf"{name}:\s+(\d+)", statuses))) >> 10 for name in ("VmHWM", "RssAnon")
    )
    disk = sum(file.stat().st_blocks for file in directory.rglob("*")) * 512 // len(store.pids) >> 20
    return f"peak memory {peak:,} MiB, now {heap:,} MiB without mapped files; disk {disk:,} MiB"


def bar(row: str, ours: System, etcd: System) -> chart.Row:
    own, theirs = ([each.per_s for each in system.samples[row]] for system in (ours, etcd))
    ratio = statistics.median(a / b for a, b in zip(own, theirs, strict=True))
    return chart.Row(ROWS[row], statistics.median(own), statistics.median(theirs), ratio)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000, help="a multiple of 100")
    parser.add_argument("--minutes", type=float, default=10, help="of churn, at 1,000 writes a second")
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--chart", type=Path, help="draw the rates into this SVG file")
    options = parser.parse_args()
    if options.keys <= 0 or options.keys % 100:
        parser.error(f"--keys must be a positive multiple of 100, not {options.keys}")
    print(machine(options.directory), flush=True)
    os.environ["ETCD_QUOTA_BACKEND_BYTES"] = str(8 << 30)
    load = Load(options.directory / "kvstore-bench", options.keys)
    etcd = System(f"etcd {ETCD_VERSION[1:]}", "aged", partial(etcd_cluster, str(load.etcd)))
    ours = System("kvstore", "aged", partial(our_cluster, 1, PROJECT, etcd=True), (etcd,))
    systems = [etcd, ours]
    with ExitStack() as stack:
        scratch = partial(tempfile.TemporaryDirectory, dir=options.directory, prefix="aged-")
        places = [Path(stack.enter_context(scratch())) for _ in systems]
        stores = [stack.enter_context(each.start(place)) for each, place in zip(systems, places, strict=True)]
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda store: load.age(store.address, 60 * options.minutes), stores))
        print("filled and aged", flush=True)
        turns = list(zip(systems, stores, strict=True))
        for row in options.rows:
            for place in places:
                warm(place)
            for number in range(options.rounds):
                for system, store in reversed(turns) if number % 2 else turns:
                    settle(stores)
                    run = partial(load.measure, "aged", store.leader(), row, CALLERS, options.seconds)
                    sample(system, store, row, run)
        report(systems, options.rows)
        settle(stores)
        for system, store, place in zip(systems, stores, places, strict=True):
            print(f"a node of {system.name}: {footprint(store, place)}")
    if options.chart:
        title = (
            f"Operations a second: {options.keys:,} keys of 1 KB, after {options.minutes:g} minutes of churn"
        )
        rows = sorted(bar(row, ours, etcd) for row in options.rows)
        options.chart.write_text(chart.draw(title, (ours.name, etcd.name), rows))


if __name__ == "__main__":
    main()
