"""Measures the overhead of the client and of kvctl for a single caller:

    python -m tests.bench.lone_caller [--calls 2000] [--starts 30]

`Client` takes turns with the standard library's HTTP client, call by call, at the leader of one shard.
`kvctl get` takes turns with `kvctl --help`. Medians are compared.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

from kvstore.client import Client
from tests.support.local_cluster import kvctl, served_cluster

VALUE = b"v" * 64


def compare(name: str, count: int, ours: Callable[[], object], peer: Callable[[], object]) -> None:
    times: tuple[list[float], list[float]] = ([], [])
    for _ in range(count):
        for call, taken in zip((ours, peer), times, strict=True):
            begun = time.perf_counter()
            call()
            taken.append(1000 * (time.perf_counter() - begun))
    our_ms, peer_ms = map(median, times)
    print(f"{name:<28} {our_ms:7.2f} ms {peer_ms:7.2f} ms {our_ms / peer_ms:5.2f} times")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.lone_caller")
    parser.add_argument("--calls", type=int, default=2000)
    parser.add_argument("--starts", type=int, default=30)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as place,
        served_cluster(Path(place), shards=1) as cluster,
    ):
        leader = cluster.client[cluster.leader_of(0)]
        with Client(leader) as kv, closing(HTTPConnection(leader)) as connection:

            def raw(method: str, body: bytes | None = None) -> None:
                connection.request(method, "/v1/kv/a", body)
                answer = connection.getresponse()
                content = answer.read()
                assert answer.status < 300, content

            compare("put, http.client", options.calls, lambda: kv.put("a", VALUE), lambda: raw("PUT", VALUE))
            compare("get, http.client", options.calls, lambda: kv.get("a"), lambda: raw("GET"))
        compare(
            "kvctl get, kvctl --help",
            options.starts,
            lambda: kvctl(cluster, "get", "a").check_returncode(),
            lambda: kvctl(cluster, "--help").check_returncode(),
        )


if __name__ == "__main__":
    main()
