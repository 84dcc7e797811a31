"""Compares the puts of a cluster whose leaders are all on one node with those of a balanced one.

    python -m tests.bench.leader_zones

Needs Go. Both clusters have three nodes, each in its own zone, and four shards. They run at once, and take
turns. The callers put 64 bytes by HTTP, and all ask the first node. Prints the median of the pairs' ratios,
and their quartiles.
"""

import argparse
import statistics
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chaos.targets.local import LocalCluster
from tests.bench.etcd_compare import machine
from tests.bench.load import Load

TURN_S = 0.5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 8, 64])
    parser.add_argument("--pairs", type=int, default=15)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    print(machine(options.directory))
    load = Load(options.directory / "kvstore-bench", 2000)

    def rate(address: str, callers: int) -> float:
        measured = load.measure("kvstore", address, "put", callers, TURN_S)
        return measured.operations / measured.seconds

    with led_from(["a"], options.directory) as gathered, led_from([], options.directory) as spread:
        for callers in options.callers:
            ratios = [rate(gathered, callers) / rate(spread, callers) for _ in range(1 + options.pairs)][1:]
            low, middle, high = statistics.quantiles(ratios)
            print(f"{callers:>3} callers: {middle:.2f} times the puts ({low:.2f} to {high:.2f})", flush=True)


@contextmanager
def led_from(zones: list[str], directory: Path) -> Iterator[str]:
    """Yields the address of the node in zone `a`, once the leaders are in their places."""
    settings = {"placement": {"leader_zones": zones}}
    with (
        tempfile.TemporaryDirectory(dir=directory, prefix="leader-zones-") as scratch,
        LocalCluster(Path(scratch), shards=4, settings=settings, zones="abc") as cluster,
    ):
        cluster.start()
        wanted = {"n1"} if zones else set(cluster.names)
        cluster.wait_until(lambda: set(cluster.leaders().values()) == wanted, 120, "leaders are misplaced")
        yield cluster.client["n1"]


if __name__ == "__main__":
    main()
