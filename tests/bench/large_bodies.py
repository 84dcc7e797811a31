"""Whether a node's memory levels off while it stores thousands of large bodies, one at a time.

    python -m tests.bench.large_bodies [--kinds put,redis] [--count 5000]
    KVSTORE_STORAGE_BLOCK_CACHE_BYTES=4MiB KVSTORE_STORAGE_WRITE_BUFFER_BYTES=8MiB python -m ...

Each kind gets a new node. A line has the highest resident memory above the idle node's in each fifth of the
requests, in MB. The caches of docs/operations/production.md explain the level, as the second command shows.
A level that keeps rising is a leak. It needs about 10 GB of disk.
"""

import argparse
import json
import re
import tempfile
from base64 import b64encode
from contextlib import closing
from pathlib import Path
from random import Random
from urllib.request import Request, urlopen

from kvstore.base.config import split_address
from kvstore.client import Client, op
from tests.support.local_cluster import served_cluster
from tests.support.real_redis import RespPeer
from tests.support.redis_nodes import wait_until_answering

BODY_BYTES = 1_000_000
PARTS = 5


def batch(kv, _, key, body):
    with kv.batch() as sending:
        for number in range(8):
            sending.put(f"{key}/{number}", body[number::8])


def txn(kv, _, key, body):
    kv.commit([], then=[op.put(f"{key}/{number}", body[number::8]) for number in range(8)])


def etcd(_, cluster, key, body):
    put = json.dumps({"key": b64encode(key.encode()).decode(), "value": b64encode(body).decode()})
    urlopen(Request(f"http://{cluster.etcd['n1']}/v3/kv/put", put.encode()), timeout=60).close()


def redis(command):
    def send(_, cluster, key, body):
        with closing(RespPeer(split_address(cluster.redis["n1"]), 60)) as peer:
            [(kind, content)] = peer.exchange([[command, key.encode(), body]])
        assert kind != "-", content

    return send


KINDS = {
    "put": lambda kv, _, key, body: kv.put(key, body),
    "batch": batch,
    "txn": txn,
    "queue": lambda kv, _, key, body: kv.queue("jobs").put(body),
    "etcd": etcd,
    "redis": redis(b"SET"),
    "list": redis(b"RPUSH"),
}


def resident_mb(pid):
    return int(re.search(r"VmRSS:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024 / 1e6


def levels_mb(send, count):
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as place,
        served_cluster(Path(place), nodes=1, shards=4, etcd=True, redis=True) as cluster,
        Client(cluster.client["n1"], timeout=60) as kv,
    ):
        wait_until_answering(cluster.redis["n1"])
        send(kv, cluster, "first", bytes(8))
        pid, body = cluster.pid("n1"), Random(1).randbytes(BODY_BYTES)
        idle_mb, levels = resident_mb(pid), [0.0] * PARTS
        for number in range(count):
            send(kv, cluster, f"key/{number % 100}", body)
            part = number * PARTS // count
            levels[part] = max(levels[part], resident_mb(pid) - idle_mb)
        return levels


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", default=",".join(KINDS))
    parser.add_argument("--count", type=int, default=5000)
    options = parser.parse_args()
    for name in options.kinds.split(","):
        print(f"{name:6}", *(f"{each:5.0f}" for each in levels_mb(KINDS[name], options.count)), flush=True)


if __name__ == "__main__":
    main()
