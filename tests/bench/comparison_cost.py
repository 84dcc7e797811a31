"""Measures the processor time that a node spends on one scrub period, with and without comparisons.

    python -m tests.bench.comparison_cost [--keys 200000] [--rounds 3]

Three nodes hold one shard, and are restarted for each measurement without the file `scrubs`. The time of the
nodes' idle work, measured until the scrub begins, is subtracted.
"""

import argparse
import os
import tempfile
import time
from pathlib import Path
from statistics import median

from tests.bench.processes import cpu_s
from tests.bench.scrub_cost import fill
from tests.support.local_cluster import LocalCluster, kvctl

PERIOD_S = 20


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch, LocalCluster(Path(scratch), 3, 1) as cluster:
        fill(cluster, options.keys)
        kvctl(cluster, "cluster", "reclaim")
        spent: dict[str, list[float]] = {"false": [], "true": []}
        for compares in [*spent] * options.rounds:
            os.environ.update(KVSTORE_STORAGE_SCRUB_S=str(PERIOD_S), KVSTORE_STORAGE_SCRUB_COMPARES=compares)
            spent[compares].append(one_period(cluster))
    for compares, times in spent.items():
        print(
            f"scrub_compares: {compares}: {median(times):.2f} s a node ({min(times):.2f} to {max(times):.2f})"
        )


def one_period(cluster: LocalCluster) -> float:
    def sample() -> tuple[float, float]:
        return time.monotonic(), sum(cpu_s(cluster.pid(name)) for name in cluster.names) / len(cluster.names)

    def checkpoints() -> dict[str, Path]:
        return {name: path for name in cluster.names for path in cluster.data[name].glob("snapshots/0-*")}

    for name in cluster.names:
        cluster.stop(name)
        (cluster.data[name] / "scrubs").unlink(missing_ok=True)
    cluster.start()
    cluster.wait_until_served(120)
    time.sleep(3)
    idle = began = sample()
    while not (first := checkpoints()):
        began = sample()
        time.sleep(0.05)
    while len(first) < len(cluster.names) or any(path.exists() for path in first.values()):
        first = {name: path.with_suffix("") for name, path in (checkpoints() | first).items()}
        time.sleep(0.05)
    ended = sample()
    return ended[1] - began[1] - (ended[0] - began[0]) * (began[1] - idle[1]) / (began[0] - idle[0])


if __name__ == "__main__":
    main()
