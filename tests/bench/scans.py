"""Times scans through each interface, beside a revision, in a quiet store and beside transactions.

    python -m tests.bench.scans [--revision 4604a584] [--keys 10 1000 30000]

Both trees run at once, each with three nodes and four shards, and take turns. This tree's client calls both,
and each has its own kvctl. Values have 100 bytes. In the second half, a thread commits transactions across
shards, on keys that every scan reads. Prints the median time, and the median of the pairs' ratios.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from threading import Event
from typing import NamedTuple

from chaos.targets.local import PROJECT
from kvstore.client import Client
from tests.bench.etcd_compare import our_cluster
from tests.bench.revisions import checked_out

TURN_S = 0.1


class Tree(NamedTuple):
    source: Path
    address: str
    kv: Client


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--revision", default="4604a584", help="of this project")
    parser.add_argument("--keys", type=int, nargs="+", default=[10, 1000, 30_000], help="in a scan")
    parser.add_argument("--pairs", type=int, default=5)
    options = parser.parse_args()
    with ExitStack() as stack:
        scratch, trees = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))), []
        for source in PROJECT, checked_out(options.revision, scratch):
            address = stack.enter_context(our_cluster(4, source, Path(tempfile.mkdtemp(dir=scratch)))).address
            trees.append(Tree(source, address, stack.enter_context(Client(address, timeout=60))))
        for count in options.keys:
            for tree in trees:
                fill(tree.kv, count)
            for is_busy in False, True:
                for name, read in READS.items():
                    pairs = [
                        [seconds_of(read, tree, count, is_busy) for tree in trees]
                        for _ in range(options.pairs)
                    ]
                    print(
                        f"{count:>7,} keys  {'beside transactions' if is_busy else 'quiet':<21}{name:<14}"
                        f"{median(ours for ours, _ in pairs) * 1000:8.1f} ms"
                        f"  {median(ours / theirs for ours, theirs in pairs):.2f} x {options.revision}",
                        flush=True,
                    )


def fill(kv, count):
    for first in range(0, count, 1000):
        with kv.batch() as batch:
            for number in range(first, min(count, first + 1000)):
                batch.put(f"{count}/{number}", "v" * 100)


def seconds_of(read, tree, count, is_busy):
    with transactions(tree.kv, f"{count}/") if is_busy else ExitStack():
        began, read_count = time.perf_counter(), 0
        while time.perf_counter() < began + TURN_S:
            assert read(tree, f"{count}/") == count
            read_count += 1
        return (time.perf_counter() - began) / read_count


@contextmanager
def transactions(kv, prefix):
    def commit():
        while not is_over.is_set():
            with kv.txn() as txn:
                for number in range(4):
                    txn.put(f"{prefix}{number}", "w" * 100)

    is_over = Event()
    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(commit)
        try:
            yield
        finally:
            is_over.set()
        running.result()


def by_kvctl(tree, prefix):
    command = [sys.executable, "-m", "kvstore.cli", "--endpoints", tree.address, "export", prefix]
    environment = os.environ | {"PYTHONPATH": str(tree.source)}
    return subprocess.check_output(command, cwd=tree.source, env=environment).count(b"\n")


READS = {
    "Client.scan": lambda tree, prefix: sum(1 for _ in tree.kv.scan(prefix=prefix)),
    "Client.count": lambda tree, prefix: tree.kv.count(prefix=prefix),
    "kvctl export": by_kvctl,
}


if __name__ == "__main__":
    main()
