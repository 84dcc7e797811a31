"""Runs one load against Redis, this store's Redis port and its HTTP API, in turns; prints the ratios.

    python -m tests.bench.redis_compare
    python -m tests.bench.redis_compare --rounds 1 --seconds 1 --cases put get

Needs Go and redis-server. Redis is one process without a replica: once with `appendfsync always`, so that a
write is on one disk before its answer, and once without any file. The store is three nodes with one shard and
default settings, asked at the leader and at a follower. All are driven by `load.go`, with 2,000 keys and
values of 64 bytes. Rounds are as in `etcd_compare.py`.

Cases: `put` and `get` (SET and GET), `lpush`, `hset` and `zadd` (into 2,000 collections) and `script` (INCR
and PEXPIRE of one key) have 64 callers. `-1` means one caller, and `-16` pipelines of 16 commands, whose
latency is that of the whole pipeline. The processor time leaves out the processes that run Lua for the store.
"""

import argparse
import statistics
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from chaos.targets.local import PROJECT, LocalCluster
from tests.bench.etcd_compare import Running, System, filesystem_of, machine, measure, our_cluster, report
from tests.bench.load import Load
from tests.programs.redis.servers import RedisNodes, real_redis
from tests.programs.running import eventually

OF_HTTP = {"put": ("put", 64), "get": ("get", 64), "put-1": ("put", 1), "get-1": ("get", 1)}
CASES = {
    **OF_HTTP,
    **{f"{kind}-16": (f"{kind}-16", 64) for kind in ("put", "get")},
    **{kind: (kind, 64) for kind in ("lpush", "hset", "zadd", "script")},
}
"""Maps each case to (kind of request, number of callers)."""
KEYS = 2000


@contextmanager
def redis_server(options: tuple[str, ...], directory: Path) -> Iterator[Running]:
    with real_redis(directory, *options) as server:
        yield Running(server.address, (server.pid,))


@contextmanager
def redis_port(at_leader: bool, directory: Path) -> Iterator[Running]:
    with LocalCluster(directory, shards=1, redis=True) as cluster:
        cluster.start()
        cluster.wait_until_served(60)
        leader = cluster.leader_of(0)
        address = next(address for name, address in cluster.redis.items() if (name == leader) == at_leader)
        eventually(lambda: RedisNodes.answers(address))
        yield Running(address, tuple(map(cluster.pid, cluster.names)))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{options.directory} is in memory; name a directory on a disk")
    print(machine(options.directory))
    load = Load(options.directory / "kvstore-bench", KEYS)
    always = ("--appendonly", "yes", "--appendfsync", "always")
    synced = System("Redis, synced", "redis", partial(redis_server, always))
    in_memory = System("Redis, no disk", "redis", partial(redis_server, ()))
    http = System("HTTP", "kvstore", partial(our_cluster, 1, PROJECT))
    port = System("port, leader", "redis", partial(redis_port, True), (synced, in_memory, http))
    systems = [in_memory, synced, http, port]
    systems.append(System("port, follower", "redis", partial(redis_port, False), (port,)))
    for number in range(options.rounds):
        print(f"round {number + 1} of {options.rounds}", flush=True)
        for system in systems if number % 2 == 0 else reversed(systems):
            cases = {case: CASES[case] for case in options.cases if system is not http or case in OF_HTTP}
            with (
                tempfile.TemporaryDirectory(dir=options.directory) as place,
                system.start(Path(place)) as running,
            ):
                measure(load, system, running, cases, options.seconds)
    report(systems, options.cases)
    report_shares(port)


def report_shares(port: System) -> None:
    """The port's other cases, as shares of its own plain SET or GET."""
    rates = {
        case: statistics.median(each.per_s for each in samples) for case, samples in port.samples.items()
    }
    print(f"\n{port.name}")
    for case, rate in rates.items():
        if case not in OF_HTTP and (plain := "get" if case == "get-16" else "put") in rates:
            print(f"  {case:<6} {rate / rates[plain]:.2f} of {plain}")


if __name__ == "__main__":
    main()
