"""Measures how long a shard accepts no writes when its leader stops or dies beside a slow follower:

    python -m tests.bench.slow_follower [--runs 10] [--load-s 8]

Each run has three new nodes and one shard. One follower is frozen for six sevenths of each 100 ms, while
loaders send batches to the other. After `--load-s` the leader gets SIGTERM or SIGKILL, and the load goes on.
The gap is the longest time between two acknowledged puts of one more caller. A run proves something only if
the slow follower's apply delay, which is printed, exceeds the gap.
"""

import argparse
import json
import re
import tempfile
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, pairwise
from pathlib import Path

from chaos.targets.local import LocalCluster
from tests.bench.revisions import source_of

KINDS = ("stop", "death")
SHARE = 1 / 7
PERIOD_S = 0.1
LOADERS = 4
BATCH = 1000
AFTER_PUTS = 5
GAP_S_MAX = 120.0


def send(url: str, body: bytes | None = None, method: str = "GET") -> bytes | None:
    with (
        suppress(OSError),
        urllib.request.urlopen(urllib.request.Request(url, body, method=method)) as answer,
    ):
        return answer.read()
    time.sleep(0.01)
    return None


def measure(cluster: LocalCluster, number: int, load_s: float, *, kills: bool) -> tuple[float, str]:
    """Returns the gap, and the slow follower's apply delay before it."""
    leader = cluster.leader_of(0)
    followers = [name for name in cluster.names if name != leader]
    slow, fit = followers[number % 2], followers[1 - number % 2]
    url, done, batch_numbers = f"http://{cluster.client[fit]}/v1", threading.Event(), count()

    def starve() -> None:
        while not done.is_set():
            cluster.pause(slow)
            time.sleep(PERIOD_S * (1 - SHARE))
            cluster.resume(slow)
            time.sleep(PERIOD_S * SHARE)

    def load() -> None:
        while not done.is_set():
            prefix = next(batch_numbers) % 100
            ops = [{"op": "put", "key": f"k{prefix}/{each}", "value": "v" * 50} for each in range(BATCH)]
            send(f"{url}/batch", json.dumps({"ops": ops}).encode(), "POST")

    with ThreadPoolExecutor(LOADERS + 2) as pool:
        running = [pool.submit(work) for work in (starve, *[load] * LOADERS)]
        try:
            time.sleep(load_s)
            metrics = send(f"http://{cluster.client[slow]}/metrics") or b""
            delay = re.search(rb'kv_apply_delay_seconds{shard="0"} (\S+)', metrics)
            assert cluster.leader_of(0) == leader, "the leader has changed by itself"
            acknowledged, after_count = [time.monotonic()], 0
            ended = pool.submit(cluster.kill if kills else cluster.stop, leader)
            while after_count < AFTER_PUTS:
                assert time.monotonic() < acknowledged[-1] + GAP_S_MAX, "no write is accepted"
                is_after = ended.done()
                if send(f"{url}/kv/probe", b"x", "PUT") is not None:
                    acknowledged.append(time.monotonic())
                    after_count += is_after
        finally:
            done.set()
        for each in (*running, ended):
            each.result()
    gap_s = max(later - earlier for earlier, later in pairwise(acknowledged))
    return gap_s, f"{float(delay[1]):.1f} s" if delay else "unknown"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--runs", type=int, default=10, help="of each kind")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--load-s", type=float, default=8)
    parser.add_argument("--revision", default="ours", help="of this project, instead of the working tree")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    for kind in options.kinds:
        gaps_s = []
        for number in range(options.runs):
            with (
                tempfile.TemporaryDirectory(dir=options.directory) as place,
                LocalCluster(Path(place), shards=1) as cluster,
            ):
                cluster.python_path = [source_of(options.revision, Path(place))]
                cluster.start()
                cluster.wait_until_served(60)
                gap_s, delay = measure(cluster, number, options.load_s, kills=kind == "death")
            print(f"{kind:<6} gap {gap_s:.2f} s, apply delay of the slow follower {delay}", flush=True)
            gaps_s.append(gap_s)
        print(f"{kind:<6} longest gap of {options.runs} runs: {max(gaps_s):.2f} s")


if __name__ == "__main__":
    main()
