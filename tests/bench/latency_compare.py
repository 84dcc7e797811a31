"""Measures the latency that one blocking Python caller feels, beside etcd and Redis:

    python -m tests.bench.latency_compare [--calls 1000]

kvstore and etcd have three nodes with default settings. Calls by grpcio and redis-py go to each node in turn.
Redis is one process that syncs each write. The stores take turns of 50 calls. Needs Go and redis-server.
"""

import argparse
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path
from statistics import quantiles

import redis

from kvstore.client import Client
from kvstore.placement.auto import auto_shards
from kvstore.ports.etcd.api.messages import pb
from tests.bench.client_compare import redis_server
from tests.bench.etcd_compare import etcd_cluster, machine
from tests.bench.load import Load
from tests.support.local_cluster import served_cluster
from tests.support.real_etcd import GrpcPeer

VALUE = b"v" * 64
TURN_CALLS = 50


def by_grpc(addresses):
    peers = cycle([GrpcPeer(each) for each in addresses])
    return (
        lambda key: next(peers).call("Put", pb.PutRequest(key=key, value=VALUE)),
        lambda key: next(peers).call("Range", pb.RangeRequest(key=key)).kvs[0],
    )


def by_redis(addresses):
    clients = cycle([redis.from_url(f"redis://{each}") for each in addresses])
    return lambda key: next(clients).set(key, VALUE), lambda key: next(clients).get(key)


def compare(stores, call_count):
    times_ms = defaultdict(list)
    for first in range(0, TURN_CALLS + call_count, TURN_CALLS):
        for call in (call for calls in stores.values() for call in calls):
            for number in range(first, first + TURN_CALLS):
                began = time.perf_counter()
                assert call(b"key%d" % number)
                times_ms[call].append(1000 * (time.perf_counter() - began))
    print(f"{'median (p99), ms':<22} {'put':>13} {'get':>13}")
    for name, calls in stores.items():
        cuts = (quantiles(times_ms[call][TURN_CALLS:], n=100) for call in calls)
        print(f"{name:<22}", *(f"{each[49]:6.2f} ({each[98]:4.1f})" for each in cuts))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--calls", type=int, default=1000)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    print(machine(options.directory))
    with ExitStack() as stack:
        enter = stack.enter_context
        place = Path(enter(tempfile.TemporaryDirectory(dir=options.directory)))
        ours = enter(served_cluster(place / "ours", shards=auto_shards(3, 3), etcd=True, redis=True))
        etcd = enter(etcd_cluster(str(Load(options.directory / "kvstore-bench", 0).etcd), place))
        kv = enter(Client(*ours.client.values()))
        stores = {
            "Client": (lambda key: kv.put(key, VALUE), kv.get),
            "etcd port, grpcio": by_grpc(ours.etcd.values()),
            "etcd, grpcio": by_grpc(etcd.etcd_ports.values()),
            "Redis port, redis-py": by_redis(ours.redis.values()),
            "Redis, redis-py": by_redis([enter(redis_server(place)).address]),
        }
        compare(stores, options.calls)


if __name__ == "__main__":
    main()
