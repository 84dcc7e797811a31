"""Measures how long a shard accepts no writes after `kill -9` of its leader:

    python -m tests.bench.failover [--clusters 5] [--kills 2] [--shards 4] [--leases]

One caller writes a key without a pause, at a node that does not lead its shard. The gap is the longest time
between two acknowledged writes. The first kill of each new cluster is also reported by itself.

With `--leases`, a second caller reads a cache and checks rate limits in all shards, so that their leaders
hold leases, which the followers must wait out.
"""

import argparse
import statistics
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from itertools import pairwise
from pathlib import Path

from chaos.targets.local import LocalCluster
from kvstore.client import Client

BEFORE_S = 0.3
GAP_S_MAX = 30.0
USE_EVERY_S = 0.1
BATCH = 64
KEYS_PER_SHARD = 8
"""So many that hardly any shard gets none."""


def gap_s(cluster: LocalCluster, *, uses_leases: bool) -> float:
    cluster.wait_until_served(60)
    # A node that has just started grants no vote.
    time.sleep(1.0)
    leader = cluster.leader_of(cluster.get("n1", "/v1/keys/busy/explain")["shard"])
    other = next(name for name in cluster.names if name != leader)
    url = f"http://{cluster.client[other]}/v1/kv/busy"
    acknowledged: list[float] = []

    def write_until(end: float) -> None:
        while not acknowledged or acknowledged[-1] < end:
            assert time.monotonic() < end + GAP_S_MAX, "no write is accepted"
            with suppress(OSError), urllib.request.urlopen(urllib.request.Request(url, b"x", method="PUT")):
                acknowledged.append(time.monotonic())

    with leases_in_use(cluster, other) if uses_leases else nullcontext():
        write_until(time.monotonic() + BEFORE_S)
        cluster.kill(leader)
        write_until(time.monotonic() + BEFORE_S)
    cluster.start(leader)
    return max(later - earlier for earlier, later in pairwise(acknowledged))


@contextmanager
def leases_in_use(cluster: LocalCluster, node: str) -> Iterator[None]:
    names = [f"k{number}" for number in range(KEYS_PER_SHARD * cluster.shards)]
    is_over = threading.Event()
    with Client(cluster.client[node]) as kv, ThreadPoolExecutor(1) as threads:
        kv.fetch("PUT", "/v1/caches/pages", {"capacity": "1MiB"})
        kv.fetch("PUT", "/v1/limits/policies/once", {"by": "user", "rate": "1/hour"})

        def use() -> None:
            for start in range(0, len(names), BATCH):
                batch = names[start : start + BATCH]
                kv.fetch(
                    "POST",
                    "/v1/caches/pages",
                    {"ops": [{"op": "get", "key": name} for name in batch]},
                    once=True,
                )
                kv.fetch(
                    "POST", "/v1/limits/check", {"checks": [{"user": name} for name in batch]}, once=True
                )

        def keep_using() -> None:
            while not is_over.wait(USE_EVERY_S):
                use()

        use()
        using = threads.submit(keep_using)
        try:
            yield
        finally:
            is_over.set()
        using.result()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.failover")
    parser.add_argument("--clusters", type=int, default=5)
    parser.add_argument("--kills", type=int, default=2, help="in each cluster")
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--leases", action="store_true", help="keep a cache and rate limits in use")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    gaps = []
    for _ in range(options.clusters):
        with (
            tempfile.TemporaryDirectory(dir=options.directory) as place,
            LocalCluster(Path(place), shards=options.shards) as cluster,
        ):
            cluster.start()
            gaps.append([gap_s(cluster, uses_leases=options.leases) for _ in range(options.kills)])
            print(" ".join(f"{each:.2f} s" for each in gaps[-1]), flush=True)
    first = statistics.median(each[0] for each in gaps)
    print(f"median {statistics.median(sum(gaps, [])):.2f} s; of the first kills {first:.2f} s")


if __name__ == "__main__":
    main()
