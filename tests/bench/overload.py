"""Offers each port five times the puts that it can take, and counts those answered within their deadline.

    python -m tests.bench.overload

Needs Go. Each row has new nodes, and asks the first shard's leader. The capacity is the rate of 64 callers
that wait for their answers. The overload has a fixed rate and a deadline of 1 s, at which its callers give
up. A put that finds all of `--callers` busy is held back, and never sent. A lone caller's mean latency is
taken before the overload, and 2 s after it. During it, a bystander gets a key from the same node.

The row `batches` has one shard, and counts batches of 200 puts with a TTL. Each costs its leader milliseconds
to apply, so 16 callers measure the capacity. In `giving-up`, each batch comes from a new caller, so none is
held back. `no-replica` sends the batches to a fourth node. `transactions` have 8 puts across the shards.
"""

import argparse
import http.client
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

from chaos.targets.local import LocalCluster
from tests.bench.etcd_compare import machine
from tests.bench.load import Load
from tests.bench.revisions import source_of

PORTS = ("kvstore", "etcd", "redis")
BATCHES = ("batches", "giving-up", "no-replica")
APIS = (*PORTS, *BATCHES, "transactions")
SMALL_VALUE_BYTES = 20


def longest_get_s(address: str, seconds: float) -> float:
    longest_s, until = 0.0, time.monotonic() + seconds
    with closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        while (began := time.monotonic()) < until:
            connection.request("GET", "/v1/kv/bystander")
            connection.getresponse().read()
            longest_s = max(longest_s, time.monotonic() - began)
            time.sleep(0.05)
    return longest_s


def row(load: Load, api: str, cluster: LocalCluster, value_bytes: int, callers: int, seconds: float) -> str:
    node = cluster.leader_of(0)
    if api == "no-replica":
        [node] = {*cluster.names} - {each["node"] for each in cluster.get(node, "/v1/shards/0")["replicas"]}
    address = {"etcd": cluster.etcd, "redis": cluster.redis}.get(api, cluster.client)[node]
    offer = partial(load.offer, "batches" if api == "no-replica" else api, address, value_bytes)
    lone = partial(load.offer, api if api in PORTS else "kvstore", address, value_bytes, callers=1)
    before = lone(seconds=0.5)
    capacity = offer(callers=16 if api in BATCHES else 64, seconds=seconds / 2).in_time_per_s
    if capacity < 1:
        raise SystemExit(f"{api} answers no put in time even without overload")
    rate = round(5 * capacity)
    with ThreadPoolExecutor() as threads:
        bystander = threads.submit(longest_get_s, cluster.client[node], seconds)
        over = offer(callers=2 * rate if api == "giving-up" else callers, seconds=seconds, per_s=rate)
    time.sleep(2)
    after = lone(seconds=0.5)
    return (
        f"{api:<12}{value_bytes:>7} B  capacity {capacity:>7,.0f}/s"
        f"  in time {over.in_time_per_s / capacity:.2f}"
        f"  refused {over.refused}  late {over.late}  held back {over.held_back}"
        f"  longest get {bystander.result():.2f} s"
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
    parser.add_argument("--revision", default="ours", help="of this project, instead of the working tree")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    print(machine(options.directory))
    load = Load(options.directory / "kvstore-bench", 2000)
    for api in options.apis:
        shape = {"nodes": 4 if api == "no-replica" else 3, "shards": 1 if api in BATCHES else options.shards}
        for value_bytes in options.bytes if api in PORTS else [SMALL_VALUE_BYTES]:
            with (
                tempfile.TemporaryDirectory(dir=options.directory) as place,
                LocalCluster(Path(place), etcd=api == "etcd", redis=api == "redis", **shape) as cluster,
            ):
                cluster.python_path = [source_of(options.revision, Path(place))]
                cluster.start()
                cluster.wait_until_served(60)
                time.sleep(2)  # The first leaders may still hand over.
                print(row(load, api, cluster, value_bytes, options.callers, options.seconds), flush=True)


if __name__ == "__main__":
    main()
