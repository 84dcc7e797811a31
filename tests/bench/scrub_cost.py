"""Measures what background scrubs cost three nodes with a million keys.

    python -m tests.bench.scrub_cost [--keys 1000000] [--rounds 40] [--seconds 2]

Two clusters have the same keys. One never scrubs, and the other scrubs without a break. They take short turns
under full load while the other is frozen, because the machine's speed varies more than the cost. Then the
longest wait of the scrubbing nodes' event loops is measured, over a whole scrub and a `kvctl cluster verify`.
"""

import argparse
import os
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import mean, stdev

from kvstore.client import Client
from kvstore.placement.auto import auto_shards
from tests.bench.follow_cost import KVCTL, environment, put
from tests.support.local_cluster import LocalCluster


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--seconds", type=float, default=2.0, help="of each turn")
    parser.add_argument("--connections", type=int, default=32)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch, ExitStack() as stack:
        clusters = []
        for scrub_s in (0, 0.1):
            settings = {
                "storage": {"scrub_s": scrub_s, "scrub_compares": False},
                "placement": {"moves_max": 0},
            }
            cluster = LocalCluster(Path(scratch, str(scrub_s)), 3, auto_shards(3, 3), settings)
            clusters.append(stack.enter_context(cluster))
            fill(clusters[-1], options.keys)
        plain, scrubbing = clusters
        ratios = []
        for number in range(options.rounds):
            rates = {
                each: turn(each, clusters, options) for each in (clusters if number % 2 else clusters[::-1])
            }
            ratios.append(rates[scrubbing] / rates[plain])
        error = stdev(ratios) / len(ratios) ** 0.5
        print(f"scrubbing costs {1 - mean(ratios):.1%} of the puts, with a standard error of {error:.1%}")
        turn(scrubbing, clusters, options)
        seen: set[Path] = set()

        def has_scrubbed() -> bool:
            seen.update(scrubbing.data["n1"].glob("snapshots/0-*"))
            return len(seen) > 2

        report("the rest of one scrub, and a whole one", scrubbing, has_scrubbed)
        with subprocess.Popen([*KVCTL, "cluster", "verify"], env=environment(scrubbing)) as verify:
            report("kvctl cluster verify", scrubbing, lambda: verify.poll() is not None)


def fill(cluster: LocalCluster, key_count: int) -> None:
    cluster.start()
    cluster.wait_until_served(120)
    with Client(*cluster.client.values(), timeout=60) as client:
        for first in range(0, key_count, 1000):
            with client.batch() as batch:
                for number in range(first, first + 1000):
                    batch.put(f"key/{number}", os.urandom(100))


def turn(cluster: LocalCluster, clusters: list[LocalCluster], options: argparse.Namespace) -> float:
    for each in clusters:
        for name in each.names:
            (each.resume if each is cluster else each.pause)(name)
    cluster.wait_until_served(60)
    return put(cluster, options)[0]


def report(what: str, cluster: LocalCluster, is_over: Callable[[], bool]) -> None:
    began_at, longest_s = time.monotonic(), 0.0
    while not is_over():
        asked_at = time.monotonic()
        cluster.get("n1", "/livez", 30)
        longest_s = max(longest_s, time.monotonic() - asked_at)
        time.sleep(0.005)
    print(f"{what}: {time.monotonic() - began_at:.0f} s; the slowest /livez took {longest_s * 1000:.0f} ms")


if __name__ == "__main__":
    main()
