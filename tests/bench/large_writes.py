"""How long one large write holds the loops of three nodes, and how much memory it takes.

    python -m tests.bench.large_writes

Each line has the longest turn of any node's loop in processor time, with the functions in which it spent
most, and the highest resident memory that any node has had so far.
"""

import argparse
import json
import os
import re
import tempfile
import time
import urllib.request
from base64 import b64encode
from contextlib import closing, contextmanager
from pathlib import Path

from kvstore.base.config import split_address
from tests.bench.timed_node import TimedCluster
from tests.support.real_redis import RespPeer
from tests.support.redis_nodes import wait_until_answering

SETTLE_S = 1.0
PATIENT = {"timeouts": {"request_s": 60}}
"""A busy machine must not end the run."""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", default=",".join(CASES))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--values", type=int, default=400, help="of 1 MiB, that a transaction deletes")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        TimedCluster(Path(directory), options.nodes, 1, PATIENT, etcd=True, redis=True) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        wait_until_answering(cluster.redis["n1"])
        for name in options.cases.split(","):
            CASES[name](cluster, options)


@contextmanager
def timed(cluster, label):
    time.sleep(SETTLE_S)
    cluster.longest_turn()
    began = time.monotonic()
    yield
    took_s = time.monotonic() - began
    time.sleep(SETTLE_S)
    turn_ms, places = cluster.longest_turn()
    statuses = (Path(f"/proc/{cluster.pid(name)}/status").read_text() for name in cluster.names)
    peak_mib = max(int(re.search(r"VmHWM:\s+(\d+)", status)[1]) >> 10 for status in statuses)
    print(f"{label:36} {took_s:5.2f} s, {peak_mib:4} MiB, turn {turn_ms:4.0f} ms  {places}", flush=True)


def send(address, path, body, method="POST"):
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{address}{path}", body, {"KV-Timeout": "120s"}, method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=130) as answer:
        return answer.read()


def batch(cluster, options):
    for label, more in (
        ("puts", {"op": "put", "value": "v" * 100}),
        ("puts with a TTL", {"op": "put", "value": "v" * 100, "ttl": 3600}),
        ("deletes", {"op": "delete"}),
    ):
        ops = [{"key": f"batch/{number}", **more} for number in range(10_000)]
        with timed(cluster, f"a batch of 10,000 {label}"):
            send(cluster.client["n1"], "/v1/batch", {"ops": ops})


def etcd(cluster, options):
    def encoded(text):
        return b64encode(text.encode()).decode()

    for start in range(0, 10_000, 100):
        keys = (encoded(f"perf/{number:0250}") for number in range(start, start + 100))
        puts = [{"request_put": {"key": key, "value": encoded("v" * 1024)}} for key in keys]
        send(cluster.etcd["n1"], "/v3/kv/txn", {"success": puts})
    with timed(cluster, "a delete of 10,000 etcd keys of 1 KiB"):
        send(
            cluster.etcd["n1"], "/v3/kv/deleterange", {"key": encoded("perf/"), "range_end": encoded("perf0")}
        )


def redis(cluster, options):
    members = [b"%d" % number for number in range(24_000)]
    with closing(RespPeer(split_address(cluster.redis["n1"]))) as peer:
        for command in (b"SADD", b"SREM"):
            with timed(cluster, f"{command.decode()} of 48,000 records"):
                [(kind, text)] = peer.exchange([[command, b"set", *members[command == b"SREM" :]]])
            assert kind != "-", text


def transaction(cluster, options):
    value, keys = os.urandom(1 << 20), [f"file/{number}" for number in range(options.values)]
    with timed(cluster, f"{len(keys):,} puts of 1 MiB, one by one"):
        for key in keys:
            send(cluster.client["n1"], f"/v1/kv/{key}", value, "PUT")
    with timed(cluster, "a transaction that deletes them"):
        send(cluster.client["n1"], "/v1/txn", {"then": [{"op": "delete", "key": key} for key in keys]})


CASES = {"batch": batch, "etcd": etcd, "redis": redis, "transaction": transaction}

if __name__ == "__main__":
    main()
