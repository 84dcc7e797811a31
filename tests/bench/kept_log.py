"""Measures what the kept log costs: the memory of a full budget, and the rate of puts.

    python -m tests.bench.kept_log --full-budget [--budget-mib 256]
    python -m tests.bench.kept_log --rate 4604a584

Needs Go. `--full-budget` stops a member, and puts until the others keep their budget but for one
segment, which leaves room for entries that are not applied. Then it restarts one of those, and lets the
member return. It prints each phase's time and each node's peak memory.

`--rate` runs this checkout and a revision, or another checkout, at once. They take turns of half a second
under 64 callers, first healthy, and then each with a member away. It prints the median of the pairs' ratios,
and their quartiles.
"""

import argparse
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from chaos.targets.local import LocalCluster
from kvstore.base.config.settings import Storage
from tests.bench.etcd_compare import machine
from tests.bench.load import Load
from tests.bench.processes import cpu_s, peak_rss_mib, reset_peak_rss
from tests.bench.revisions import source_of

MIB = 1 << 20
KEYS = 10_000
TURN_S = 0.5
WARM_UP_PAIRS = 2
WAIT_S = 1800
SEGMENT_BYTES = Storage().wal_segment_bytes

type Put = Callable[[LocalCluster, float], float]
"""Puts for so many seconds, and returns the rate."""


def full_budget(put: Put, scratch: Path, shards: int, budget_mib: int) -> None:
    settings = {"storage": {"kept_log_bytes_max": budget_mib * MIB}}
    with LocalCluster(scratch / "full", shards=shards, settings=settings) as cluster:
        cluster.answer_s = 30
        cluster.start()
        cluster.wait_until_served(60)
        cluster.stop("n3")

        def fill() -> bool:
            put(cluster, 2 * TURN_S)
            kept = max(cluster.metrics(name)["kv_wal_kept_bytes"] for name in cluster.running())
            return kept >= budget_mib * MIB - SEGMENT_BYTES

        phase(cluster, "the budget is full", fill)
        print(f"  it has {cluster.metrics('n1')['kv_raft_proposals_committed_total']:,.0f} entries")
        cluster.kill("n2")
        cluster.start("n2")
        phase(cluster, "n2 has started", partial(cluster.is_serving, "n2"))
        phase(cluster, "n2 is ready", lambda: cluster.get("n2", "/readyz") is not None)
        cluster.start("n3")
        phase(cluster, "n3 has caught up", lambda: cluster.get("n1", "/v1/nodes/n2/can-stop")["can_stop"])
        print(f"  it has installed {cluster.log('n3').count('installed snapshot')} snapshots")


def phase(cluster: LocalCluster, goal: str, is_reached: Callable[[], bool]) -> None:
    began = time.monotonic()
    cluster.wait_until(is_reached, WAIT_S, f"not true that {goal}")
    print(f"{goal} after {time.monotonic() - began:.1f} s")
    for name in cluster.running():
        print(f"  {name}: peak memory {peak_rss_mib(cluster.pid(name)):.0f} MiB, {log_of(cluster, name)}")
        reset_peak_rss(cluster.pid(name))


def log_of(cluster: LocalCluster, name: str) -> str:
    metrics = cluster.metrics(name)
    kept, read = metrics["kv_wal_kept_bytes"], metrics["kv_wal_read_bytes_total"]
    return f"keeps {kept / MIB:,.0f} MiB of log, has read {read:,.0f} bytes"


def rate(put: Put, scratch: Path, shards: int, other: str, pair_count: int) -> None:
    with ExitStack() as stack:
        clusters = [stack.enter_context(LocalCluster(scratch / each, shards=shards)) for each in "ab"]
        clusters[1].python_path = [source_of(other, scratch)]
        for cluster in clusters:
            cluster.start()
        for case in "healthy", "a member away":
            for cluster in clusters:
                if case != "healthy":
                    cluster.stop("n3")
                cluster.wait_until_served(60)
            pairs = [pair(put, clusters, number) for number in range(WARM_UP_PAIRS + pair_count)]
            for column, figure in enumerate(("rate", "processor time of a put")):
                low, middle, high = statistics.quantiles(each[column] for each in pairs[WARM_UP_PAIRS:])
                print(f"{case}, {figure}: {middle:.2f} x {other} ({low:.2f} to {high:.2f})")
            for name in clusters[0].running():
                print(f"  {name} {log_of(clusters[0], name)}", flush=True)


def pair(put: Put, clusters: list[LocalCluster], number: int) -> list[float]:
    figures = {}
    for cluster in clusters if number % 2 else reversed(clusters):
        pids = [*map(cluster.pid, cluster.running())]
        before_s = sum(map(cpu_s, pids))
        per_s = max(1, put(cluster, TURN_S))
        figures[cluster] = per_s, (sum(map(cpu_s, pids)) - before_s) / per_s
    return [ours / theirs for ours, theirs in zip(*map(figures.__getitem__, clusters), strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--full-budget", action="store_true")
    parser.add_argument("--budget-mib", type=int, default=1024)
    parser.add_argument("--rate", metavar="REVISION")
    parser.add_argument("--pairs", type=int, default=30)
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--callers", type=int, default=64, help="fewer make smaller entries")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    if not options.full_budget and not options.rate:
        parser.error("give --full-budget or --rate")
    print(machine(options.directory), flush=True)
    load = Load(options.directory / "kvstore-bench", KEYS)

    def put(cluster: LocalCluster, seconds: float) -> float:
        offer = partial(load.offer, "kvstore", cluster.client["n1"], options.value_bytes)
        return offer(callers=options.callers, seconds=seconds).in_time_per_s

    with tempfile.TemporaryDirectory(dir=options.directory) as scratch:
        if options.full_budget:
            full_budget(put, Path(scratch), options.shards, options.budget_mib)
        if options.rate:
            rate(put, Path(scratch), options.shards, options.rate, options.pairs)


if __name__ == "__main__":
    main()
