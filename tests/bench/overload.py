"""Offers each port five times the puts that it can take, and counts those answered within their deadline.

    python -m tests.bench.overload

Needs Go. Each row has three new nodes, and asks the first shard's leader. The capacity is the rate of 64
callers that wait for their answers. The overload has a fixed rate and a deadline of 1 s. A put that finds
all of `--callers` busy is held back, and never sent. A lone caller's mean latency is taken before the
overload, and 2 s after it.

The row `batches` has one shard, and counts batches of 200 puts with a TTL. Each is too small for admission,
and costs its leader milliseconds to apply, so 16 callers measure the capacity.
"""

import argparse
import tempfile
import time
from functools import partial
from pathlib import Path

from chaos.targets.local import LocalCluster
from tests.bench.etcd_compare import machine
from tests.bench.load import Load

APIS = ("kvstore", "etcd", "redis", "batches")
BATCHED_VALUE_BYTES = 20


def row(load: Load, api: str, address: str, value_bytes: int, callers: int, seconds: float) -> str:
    offer = partial(load.offer, api, address, value_bytes)
    lone = partial(load.offer, "kvstore" if api == "batches" else api, address, value_bytes, callers=1)
    before = lone(seconds=0.5)
    capacity = offer(callers=16 if api == "batches" else 64, seconds=seconds / 2).in_time_per_s
    if capacity < 1:
        raise SystemExit(f"{api} answers no put in time even without overload")
    over = offer(callers=callers, seconds=seconds, per_s=round(5 * capacity))
    time.sleep(2)
    after = lone(seconds=0.5)
    return (
        f"{api:<8}{value_bytes:>7} B  capacity {capacity:>7,.0f}/s"
        f"  in time {over.in_time_per_s / capacity:.2f}"
        f"  refused {over.refused}  late {over.late}  held back {over.held_back}"
        f"  latency {before.mean_ms:.1f} ms before, {after.mean_ms:.1f} after"
        f" ({after.refused + after.late} failed)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--apis", nargs="+", choices=APIS, default=APIS)
    parser.add_argument("--bytes", type=int, nargs="+", default=[64, 128 << 10])
    parser.add_argument("--callers", type=int, default=2000)
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=8)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    print(machine(options.directory))
    load = Load(options.directory / "kvstore-bench", 2000)
    for api in options.apis:
        shards = 1 if api == "batches" else options.shards
        for value_bytes in [BATCHED_VALUE_BYTES] if api == "batches" else options.bytes:
            with (
                tempfile.TemporaryDirectory(dir=options.directory) as place,
                LocalCluster(Path(place), shards=shards, etcd=api == "etcd", redis=api == "redis") as cluster,
            ):
                cluster.start()
                cluster.wait_until_served(60)
                ports = {"etcd": cluster.etcd, "redis": cluster.redis}
                address = ports.get(api, cluster.client)[cluster.leader_of(0)]
                print(row(load, api, address, value_bytes, options.callers, options.seconds), flush=True)


if __name__ == "__main__":
    main()
