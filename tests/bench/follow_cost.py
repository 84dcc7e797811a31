"""Measures what a real `kvctl backup follow` costs a cluster of three nodes, and how far it lags.

    python -m tests.bench.follow_cost [--rounds 3] [--seconds 6]

First 1,000 puts a second run while the lag is sampled. Then single puts run at full speed, in turns with and
without an archiver. The archiver shares the machine, so its own processor time counts as a cost too. Exits
with 1 if the lag reaches 2 s, or more than 15 % of the puts are lost.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from urllib.request import Request, urlopen

from kvstore.client import AsyncClient
from tests.bench.processes import cpu_s
from tests.support.local_cluster import LocalCluster

LAG_S_MAX = 2.0
LOST_SHARE_MAX = 0.15
SAMPLE_S = 0.05
KVCTL = (sys.executable, "-m", "kvstore.cli")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=6.0, help="of each measurement")
    parser.add_argument("--per-s", type=int, default=1000, help="puts that are offered while the lag counts")
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--connections", type=int, default=32)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as scratch,
        LocalCluster(Path(scratch, "cluster"), shards=options.shards) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(120)
        with following(cluster, Path(scratch, "steady")) as archiver:
            rate, lags_s = put_steadily(cluster, options.per_s, 2 * options.seconds)
            print(
                f"at {rate:,.0f} puts/s the lag is {median(lags_s):.2f} s, at most {max(lags_s):.2f} s; "
                f"the archiver has {peak_mib(archiver)} MiB"
            )
        alone, followed = [], []
        for number in range(options.rounds):
            alone.append(put(cluster, options)[0])
            with following(cluster, Path(scratch, f"round-{number}")) as archiver:
                before_s = cpu_s(archiver)
                rate, busy_lags_s = put(cluster, options)
                followed.append(rate)
                print(
                    f"{alone[-1]:,.0f} puts/s alone, {rate:,.0f} followed; the lag is at most "
                    f"{max(busy_lags_s):.2f} s; the archiver took {cpu_s(archiver) - before_s:.2f} s of "
                    f"processor time, and has {peak_mib(archiver)} MiB"
                )
    lost = 1 - median(followed) / median(alone)
    print(f"following costs {lost:.0%} of the puts")
    return int(max(lags_s) >= LAG_S_MAX or lost > LOST_SHARE_MAX)


@contextmanager
def following(cluster: LocalCluster, directory: Path) -> Iterator[int]:
    """Yields the archiver's pid once it has stored a cut. Afterwards it is retired, to release its pins."""
    command = [*KVCTL, "backup", "follow", str(directory)]
    with subprocess.Popen(command, env=environment(cluster), stdout=subprocess.DEVNULL) as process:
        try:
            # Only the report of a stored cut lowers the lag.
            earlier, until = 0.0, time.monotonic() + 120
            while (lag := max(lags(cluster).values(), default=0.0)) >= earlier:
                assert process.poll() is None, "the archiver has ended"
                assert time.monotonic() < until, "the archiver stores no cut"
                earlier = lag
                time.sleep(SAMPLE_S)
            yield process.pid
            assert process.poll() is None, "the archiver has ended"
        finally:
            process.terminate()
    for name in lags(cluster):
        ask(cluster, "DELETE", f"/v1/followers/{name}")


def put_steadily(cluster: LocalCluster, per_s: int, seconds: float) -> tuple[float, list[float]]:
    """Like `put`, at a fixed rate."""

    async def run() -> float:
        async with AsyncClient(*cluster.client.values(), timeout=30) as client, asyncio.TaskGroup() as puts:
            begun = time.monotonic()
            for number in range(count := int(per_s * seconds)):
                if number % 10 == 0:
                    await asyncio.sleep(begun + number / per_s - time.monotonic())
                puts.create_task(client.put(f"steady/{number}", bytes(64)))
        return count / (time.monotonic() - begun)

    with ThreadPoolExecutor(1) as thread:
        load = thread.submit(asyncio.run, run())
        lags_s = sample_lags(cluster, load.done)
    return load.result(), lags_s


def put(cluster: LocalCluster, options: argparse.Namespace) -> tuple[float, list[float]]:
    """Returns the puts a second, and samples of the lag meanwhile."""
    command = [*KVCTL, "bench", "put", "-o", "json", "--keep", "-d", f"{options.seconds}s"]
    command += ["-c", str(options.connections)]
    with subprocess.Popen(command, env=environment(cluster), stdout=subprocess.PIPE) as load:
        lags_s = sample_lags(cluster, lambda: load.poll() is not None)
        found = json.loads(load.communicate()[0])
    assert found["errors"] == 0, found
    return found["throughput_per_s"], lags_s


def sample_lags(cluster: LocalCluster, is_over: Callable[[], bool]) -> list[float]:
    lags_s: list[float] = []
    while not is_over():
        lags_s += lags(cluster).values()
        time.sleep(SAMPLE_S)
    return lags_s


def lags(cluster: LocalCluster) -> dict[str, float]:
    return {each["name"]: each["lag_ms"] / 1000 for each in ask(cluster, "GET", "/v1/followers")["followers"]}


def ask(cluster: LocalCluster, method: str, target: str) -> dict:
    with urlopen(Request(f"http://{cluster.client['n1']}{target}", method=method), timeout=10) as response:
        return json.load(response)


def environment(cluster: LocalCluster) -> dict[str, str]:
    return os.environ | {"KVCTL_ENDPOINTS": ",".join(cluster.client.values())}


def peak_mib(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) >> 10


if __name__ == "__main__":
    sys.exit(main())
