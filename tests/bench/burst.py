"""Has 1,500 callers put 1 MB each at the same moment, and shows every node's peak memory.

    python -m tests.bench.burst

Needs Go. Each row has three new nodes, and sends the burst to the first. Meanwhile eight leases of 3 s are
renewed at that node, each once a second.
"""

import argparse
import json
import re
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from itertools import product
from pathlib import Path

from chaos.targets.local import LocalCluster
from tests.bench.etcd_compare import machine
from tests.bench.load import Load
from tests.bench.overload import PORTS
from tests.support.redis_nodes import wait_until_answering

LEASES = 8


def keep_lease(address: str, granted: threading.Barrier, is_over: threading.Event) -> tuple[bool, float]:
    """Return whether a lease has outlived the burst, and the seconds of its slowest renewal."""
    with closing(HTTPConnection(address, timeout=60)) as connection:
        connection.request("POST", "/v1/leases", b'{"ttl": 3}')
        lease = json.load(connection.getresponse())["lease"]
        granted.wait(60)
        took_s = slowest_s = 0.0
        while True:
            is_last = is_over.wait(1 - took_s)
            began = time.monotonic()
            connection.request("PUT", f"/v1/leases/{lease}/keepalive")
            (answer := connection.getresponse()).read()
            slowest_s = max(slowest_s, took_s := time.monotonic() - began)
            if is_last:
                return answer.status == 200, slowest_s


def peak_mib(pid: int) -> int:
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10


def row(load: Load, cluster: LocalCluster, api: str, options: argparse.Namespace) -> str:
    address = {"kvstore": cluster.client, "etcd": cluster.etcd, "redis": cluster.redis}[api]["n1"]
    granted, is_over = threading.Barrier(LEASES + 1), threading.Event()
    with ThreadPoolExecutor(LEASES) as pool:
        leases = [pool.submit(keep_lease, cluster.client["n1"], granted, is_over) for _ in range(LEASES)]
        try:
            granted.wait(60)
            done, refused, late = load.burst(api, address, options.bytes, options.callers, options.timeout)
        finally:
            is_over.set()
    alive, slowest_s = zip(*(each.result() for each in leases), strict=True)
    return (
        f"peak MiB {[peak_mib(cluster.pid(name)) for name in cluster.names]}"
        f"  leases alive {sum(alive)} of {LEASES}, slowest renewal {max(slowest_s):.2f} s"
        f"  done {done}  refused {refused}  late {late}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--apis", nargs="+", choices=PORTS, default=PORTS)
    parser.add_argument("--shards", type=int, nargs="+", default=[4, 32])
    parser.add_argument("--bytes", type=int, default=1_000_000)
    parser.add_argument("--callers", type=int, default=1500)
    parser.add_argument("--timeout", type=float, default=10, help="seconds that each caller waits")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    print(machine(options.directory))
    load = Load(options.directory / "kvstore-bench", 2000)
    for api, shards in product(options.apis, options.shards):
        with (
            tempfile.TemporaryDirectory(dir=options.directory) as place,
            LocalCluster(Path(place), shards=shards, etcd=True, redis=True) as cluster,
        ):
            cluster.start()
            cluster.wait_until_served(60)
            wait_until_answering(cluster.redis["n1"])
            print(f"{api:<8}{shards:>3} shards  {row(load, cluster, api, options)}", flush=True)


if __name__ == "__main__":
    main()
