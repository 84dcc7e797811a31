"""Shows whether memory and disk level off under a light, steady load on all three ports:

    python -m tests.bench.soak [--minutes 60] [--rounds-per-s 2] [--directory /var/tmp]

A round is about twenty requests: keys that are overwritten, deleted or expire, a transaction, a lease, a
lock, a rate limit, Redis' lists and hashes, and etcd's keys, all under a watch. The data does not grow.
Clients connect anew every 100 rounds, so sessions come and go. Each minute it prints the resident memory and
the disk space of the node that has the most, and at the end the growth of both in each third of the run.
"""

import argparse
import base64
import json
import os
import tempfile
import time
from contextlib import closing
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from statistics import linear_regression

import redis

from chaos.targets.local import LocalCluster
from kvstore.base.config import split_address
from kvstore.client import Client
from tests.bench.processes import rss_mib

KEYS = 1_000
ROUNDS_PER_CONNECTION = 100
# etcd's keys keep their history for an hour by default, which would hide the level within one.
SETTINGS = {"etcd": {"history_minutes": 10}}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.soak")
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--rounds-per-s", type=float, default=2)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.directory) as place,
        LocalCluster(Path(place), shards=4, settings=SETTINGS, etcd=True, redis=True) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        with Client(*cluster.client.values()) as kv:
            kv.fetch("PUT", "/v1/limits/policies/soak", {"by": "user", "rate": "10/minute"})
        samples = _soak(cluster, options.minutes, options.rounds_per_s)
    third = len(samples) // 3
    for first in range(0, 3 * third, third) if third > 1 else ():
        minutes, memory, disk = zip(*samples[first : first + third], strict=True)
        slopes = (linear_regression(minutes, each).slope for each in (memory, disk))
        print(
            "minutes {} to {}: memory {:+.2f} MiB a minute, disk {:+.2f}".format(
                minutes[0], minutes[-1], *slopes
            )
        )


def _soak(cluster, minutes, rounds_per_s):
    samples, started = [], time.monotonic()
    rounds = _rounds(cluster)
    for done in rounds:
        time.sleep(max(0.0, started + done / rounds_per_s - time.monotonic()))
        if time.monotonic() - started >= 60 * (len(samples) + 1):
            memory = max(rss_mib(cluster.pid(name)) for name in cluster.names)
            disk = max(_disk_mib(cluster.data[name]) for name in cluster.names)
            samples.append((len(samples) + 1, memory, disk))
            print(
                f"minute {len(samples)}: {done} rounds, memory {memory:.1f} MiB, disk {disk:.1f} MiB",
                flush=True,
            )
            if len(samples) == minutes:
                rounds.close()
    return samples


def _rounds(cluster):
    """Runs one round for each item, which is the number of rounds so far."""
    for first in count(0, ROUNDS_PER_CONNECTION):
        name = cluster.names[first // ROUNDS_PER_CONNECTION % len(cluster.names)]
        with (
            Client(*cluster.client.values(), timeout=60) as kv,
            kv.watch(prefix="key/") as watch,
            redis.Redis(*split_address(cluster.redis[name]), socket_timeout=60) as store,
            closing(HTTPConnection(*split_address(cluster.etcd[name]), timeout=60)) as etcd,
        ):
            for number in range(first, first + ROUNDS_PER_CONNECTION):
                _use_http(kv, number)
                _use_redis(store, number)
                _use_etcd(etcd, number)
                if number > first:
                    next(watch)
                yield number + 1


def _use_http(kv, number):
    key = f"key/{number % KEYS}"
    kv.put(key, os.urandom(200))
    kv.get(key)
    kv.put(f"expiring/{number}", b"v", ttl=30)
    kv.put(f"deleted/{number}", b"v")
    kv.delete(f"deleted/{number}")
    kv.fetch("POST", "/v1/limits/check", {"user": f"user-{number % KEYS}"})
    with kv.txn() as txn:
        txn.put(f"from/{number % KEYS}", b"1")
        txn.put(f"to/{number % KEYS}", b"1")
    if number % 5 == 0:
        with kv.grant(10) as lease, kv.lock(f"lock/{number}", ttl=10):
            kv.put(f"leased/{number}", b"v", lease=lease.id)


def _use_redis(store, number):
    store.set(f"session:{number}", os.urandom(200), ex=30)
    store.hset("hash", str(number % KEYS), number)
    store.lpush("queue", number)
    store.brpop("queue", 1)
    store.eval("return redis.call('incr', KEYS[1])", 1, "counter")


def _use_etcd(connection, number):
    key = base64.b64encode(b"key/%d" % (number % KEYS)).decode()
    for call, body in (("put", {"key": key, "value": key}), ("range", {"key": key})):
        connection.request("POST", f"/v3/kv/{call}", json.dumps(body))
        with connection.getresponse() as response:
            assert response.status == 200, response.read()
            response.read()


def _disk_mib(directory):
    blocks = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            try:
                blocks += os.stat(os.path.join(folder, name)).st_blocks
            except FileNotFoundError:
                continue
    return blocks * 512 / (1 << 20)


if __name__ == "__main__":
    main()
