"""Measures how long a shard accepts no writes after `kill -9` of its leader:

    python -m tests.bench.failover [--clusters 5] [--kills 2] [--shards 16]

One caller writes a key without a pause, at a node that does not lead its shard. The gap is the longest time
between two acknowledged writes. The first kill of each new cluster is also reported by itself.
"""

import argparse
import statistics
import tempfile
import time
import urllib.request
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from chaos.targets.local import LocalCluster

BEFORE_S = 0.3
GAP_S_MAX = 30.0


def gap_s(cluster: LocalCluster) -> float:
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

    write_until(time.monotonic() + BEFORE_S)
    cluster.kill(leader)
    write_until(time.monotonic() + BEFORE_S)
    cluster.start(leader)
    return max(later - earlier for earlier, later in pairwise(acknowledged))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.failover")
    parser.add_argument("--clusters", type=int, default=5)
    parser.add_argument("--kills", type=int, default=2, help="in each cluster")
    parser.add_argument("--shards", type=int, default=16)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    gaps = []
    for _ in range(options.clusters):
        with (
            tempfile.TemporaryDirectory(dir=options.directory) as place,
            LocalCluster(Path(place), shards=options.shards) as cluster,
        ):
            cluster.start()
            gaps.append([gap_s(cluster) for _ in range(options.kills)])
            print(" ".join(f"{each:.2f} s" for each in gaps[-1]), flush=True)
    first = statistics.median(each[0] for each in gaps)
    print(f"median {statistics.median(sum(gaps, [])):.2f} s; of the first kills {first:.2f} s")


if __name__ == "__main__":
    main()
