"""The headline benchmark: YCSB and a load like that of Kubernetes, in a small and a large store, beside etcd.

    python -m tests.bench.aged --secure A --chart docs/beside_etcd.svg
    python -m tests.bench.aged --keys 20000 --minutes 0.2 --rows E --against HEAD~10

Needs Go, and with the defaults about 45 minutes, 15 GiB of disk and 10 GiB of memory. Each store is three
processes, whose addresses etcd's Go client gets (`load_aged.go`). The settings are the defaults, except that
etcd's quota is raised so that the keys fit. All stores get the same fill and the same churn. Then they are
measured in turns, each time after all have finished their background work. A call that fails, a wrong count
or a missing event ends the run.

The rows of `--secure` run on stores of their own, with TLS for clients and between nodes. The client logs in
by password, as a user with grants for two prefixes. That needs etcdctl.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from chaos.targets.local import PROJECT
from kvstore.placement.auto import auto_shards
from tests.bench import chart
from tests.bench.etcd_compare import (
    Ratio,
    Running,
    System,
    etcd_cluster,
    machine,
    our_cluster,
    report,
    sample,
)
from tests.bench.load import ETCD_VERSION, Load, Measured
from tests.bench.revisions import checked_out
from tests.support.certificates import Certificates


class Row(NamedTuple):
    label: str
    kind: str
    callers: int = 64


class Turn(NamedTuple):
    system: System
    store: Running
    measure: Callable[[str, int, float], Measured]


ROWS = {
    "A": Row("YCSB A: half updates", "A"),
    "A-8": Row("YCSB A, 8 callers", "A", 8),
    "A-1": Row("YCSB A, 1 caller", "A", 1),
    "B": Row("YCSB B: 5 % updates", "B"),
    "C": Row("YCSB C: only reads", "C"),
    "D": Row("YCSB D: newest keys", "D"),
    "F": Row("YCSB F: read, then write", "F"),
    "E": Row("YCSB E: short scans", "E"),
    "Kubernetes": Row("like Kubernetes", "Kubernetes"),
}
SECURE_ROWS = [row for row in ROWS if row != "Kubernetes"]
"""etcd sometimes ends a watch that begins right after a login by password, with `invalid auth token`."""
ETCD = f"etcd {ETCD_VERSION[1:]}"
PREFIXES = "user", "/registry/"
STEADY_S = 15
"""Kubernetes' load runs for this long before it is measured, so that its lists meet their own history."""
IDLE_CORES = 0.075
"""For each store."""
IDLE_S = 0.2
SETTLE_S_MAX = 60


def settle(stores: list[Running]) -> None:
    """Waits until the stores are idle, so that the compactions of one do not slow down the other."""
    used_s = 0.0
    for _ in range(round(SETTLE_S_MAX / IDLE_S)):
        before_s, used_s = used_s, sum(sum(each.cpu_s().values()) for each in stores)
        if used_s - before_s < IDLE_CORES * IDLE_S * len(stores):
            return
        time.sleep(IDLE_S)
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


def require_login_at_etcd(store: Running, ca: str) -> str:
    """Turns authentication on. Returns NAME:PASSWORD of a user who may read and write `PREFIXES`."""
    etcdctl = partial(output_of, "etcdctl", f"--endpoints=https://{store.address}", f"--cacert={ca}")
    for name in "root", "app":
        etcdctl("role", "add", name)
        etcdctl("user", "add", f"{name}:secret")
        etcdctl("user", "grant-role", name, name)
    for prefix in PREFIXES:
        etcdctl("role", "grant-permission", "app", "--prefix", "readwrite", prefix)
    etcdctl("auth", "enable")
    return "app:secret"


def require_login(store: Running, ca: str) -> str:
    kvctl = partial(output_of, sys.executable, "-m", "kvstore.cli", "--endpoints", store.http_url, "--ca", ca)
    kvctl("role", "set", "app", *(f"etcd-{verb} {each}" for verb in ("read", "write") for each in PREFIXES))
    token = kvctl("user", "add", "app", "--role", "app")
    kvctl("auth", "enable")
    return f"app:{token}"


def output_of(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)} failed: {done.stderr}")
    return done.stdout.strip()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, nargs="+", default=[100_000, 1_000_000], help="multiples of 100")
    parser.add_argument("--minutes", type=float, default=10, help="of churn, at 1,000 writes a second")
    parser.add_argument("--rows", nargs="*", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--secure", nargs="+", choices=SECURE_ROWS, help="rows with TLS and authentication")
    parser.add_argument("--against", metavar="REVISION", help="of this project, as a third store")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--chart", type=Path, help="draw the ratios to etcd into this SVG file")
    options = parser.parse_args()
    if any(each <= 0 or each % 100 for each in options.keys):
        parser.error(f"--keys must be positive multiples of 100, not {options.keys}")
    if not options.rows and not options.secure:
        parser.error("name at least one row, in --rows or --secure")
    print(machine(options.directory), flush=True)
    os.environ["ETCD_QUOTA_BACKEND_BYTES"] = str(8 << 30)
    # Each turn logs in anew, which should not count as the processor time of its calls.
    os.environ["ETCD_BCRYPT_COST"] = "4"
    sections = {}
    for keys in options.keys:
        for rows, is_secure in (options.rows, False), (options.secure, True):
            if rows:
                heading = f"{keys:,} keys of 1 KB{', with TLS and authentication' if is_secure else ''}"
                print(f"\n== {heading}", flush=True)
                sections[heading] = compare(keys, rows, is_secure, options)
                if options.chart:
                    options.chart.write_text(chart.draw(ETCD, options.rounds, sections))


def compare(keys: int, rows: list[str], is_secure: bool, options: argparse.Namespace) -> dict[str, Ratio]:
    """Returns the ratios to etcd, by the rows' labels."""
    load = Load(options.directory / "kvstore-bench", keys)
    with tempfile.TemporaryDirectory(dir=options.directory, prefix="aged-") as name, ExitStack() as stack:
        scratch = Path(name)
        tls = Certificates(scratch / "certificates", "target") if is_secure else None
        ca = tls.ca if tls else ""
        start = partial(our_cluster, auto_shards(3, 3), etcd=True, tls=tls)
        etcd, older = System(ETCD, "aged", partial(etcd_cluster, str(load.etcd), tls=tls)), []
        if revision := options.against:
            older.append(System(revision, "aged", partial(start, checked_out(revision, scratch))))
        ours = System("kvstore", "aged", partial(start, PROJECT), (etcd, *older))
        systems = [etcd, ours, *older]
        places = [Path(tempfile.mkdtemp(dir=scratch)) for _ in systems]
        stores = [stack.enter_context(each.start(place)) for each, place in zip(systems, places, strict=True)]
        peaks = stack.enter_context(disk_peaks(places))

        def prepare(system: System, store: Running) -> Turn:
            load.age(store.address, 60 * options.minutes, ca)
            user = (require_login_at_etcd if system is etcd else require_login)(store, ca) if tls else ""
            addresses = ",".join(store.etcd_ports.values())
            return Turn(system, store, partial(load.measure, "aged", addresses, ca=ca, user=user))

        with ThreadPoolExecutor() as pool:
            turns = list(pool.map(prepare, systems, stores))
        print("filled and aged", flush=True)
        for row in rows:
            for place in places:
                warm(place)
            take_turns(turns, row, options.rounds, options.seconds)
            report(systems, [row])
            print(flush=True)
        settle(stores)
        for system, store, place in zip(systems, stores, places, strict=True):
            print(f"a node of {system.name}: {footprint(store, place, peaks[place])}")
    return {ROWS[row].label: ours.ratio(etcd, row) for row in sorted(rows, key=lambda row: ROWS[row].kind)}


def take_turns(turns: list[Turn], row: str, round_count: int, seconds: float) -> None:
    _, kind, callers = ROWS[row]
    if kind == "Kubernetes":
        for turn in turns:
            turn.measure(kind, callers, STEADY_S)
    for number in range(round_count):
        for system, store, measure in reversed(turns) if number % 2 else turns:
            settle([each.store for each in turns])
            sample(system, store, row, partial(measure, kind, callers, seconds))


if __name__ == "__main__":
    main()
