"""Runs one load against Redis, this store's Redis port and its HTTP API, in turns; prints the ratios.

    python -m tests.bench.redis_compare
    python -m tests.bench.redis_compare --rounds 1 --seconds 1 --cases put get
    python -m tests.bench.redis_compare --revision HEAD~10 --cases SET GET script
    python -m tests.bench.redis_compare --brief --cases SET GET --authentication

Needs Go, redis-server and redis-benchmark. Redis is one process without a replica: once with `appendfsync
always`, so that a write is on one disk before its answer, and once without any file. The store is three nodes
with `shards: auto`, asked at the database's leader and at a follower. An older revision is asked at the
leader. There are 2,000 keys with values of 64 bytes. Rounds are as in `etcd_compare.py`.

Cases of `load.go`: `put` and `get` (SET and GET), `lpush`, `hset` and `zadd` (into 2,000 collections) and
`script` (INCR and PEXPIRE of one key) have 64 callers. `-1` means one caller, and `-16` pipelines of 16
commands, whose latency is that of the whole pipeline. The cases `SET`, `GET` and `EVALSHA` (the same script)
are driven by redis-benchmark with 64 callers, and need no Go. The processor time is that of all servers, with
the processes that run Lua for the store.
"""

import argparse
import csv
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from chaos.targets.local import PROJECT, LocalCluster
from kvstore.base.config import split_address
from kvstore.placement import ShardMap
from kvstore.placement.auto import auto_shards
from kvstore.ports.redis.engine.stored_scripts import sha_of
from kvstore.store.redis.space import PREFIXES
from tests.bench.etcd_compare import Running, System, filesystem_of, machine, measure, our_cluster, report
from tests.bench.load import Load, Measured
from tests.bench.processes import cpu_s
from tests.bench.revisions import checked_out
from tests.programs.redis.servers import RedisNodes, real_redis
from tests.programs.running import eventually
from tests.support.local_cluster import kvctl
from tests.support.real_redis import RespPeer

OF_HTTP = {"put": ("put", 64), "get": ("get", 64), "put-1": ("put", 1), "get-1": ("get", 1)}
SCRIPT = b"local n = redis.call('INCR', KEYS[1]) redis.call('PEXPIRE', KEYS[1], 60000) return n"
VALUE = b"x" * 64
OF_REDIS_BENCHMARK = {
    "SET": (b"key:__rand_int__", VALUE),
    "GET": (b"key:__rand_int__",),
    "EVALSHA": (sha_of(SCRIPT), b"1", b"hot"),
}
"""Maps each command to its arguments."""
CASES = {
    **OF_HTTP,
    **{f"{kind}-16": (f"{kind}-16", 64) for kind in ("put", "get")},
    **{kind: (kind, 64) for kind in ("lpush", "hset", "zadd", "script", *OF_REDIS_BENCHMARK)},
}
"""Maps each case to (kind of request, number of callers)."""
KEYS = 2000


class RedisBenchmark:
    """Like `Load`, with redis-benchmark. That takes a number of requests instead of a time, so the rate of
    each run sets the length of the next. It fails at the first error reply."""

    def __init__(self, password: str = "") -> None:
        self._password = password
        self._rates: dict[str, float] = {}

    def fill(self, api: str, address: str) -> None:
        sets = [[b"SET", b"key:%012d" % number, VALUE] for number in range(KEYS)]
        with closing(RespPeer(split_address(address))) as peer:
            if self._password:
                sets.insert(0, [b"AUTH", self._password.encode()])
            replies = peer.exchange([*sets, [b"SCRIPT", b"LOAD", SCRIPT]])
        if errors := [text for kind, text in replies if kind == "-"]:
            raise SystemExit(f"{address} could not be filled: {errors[0]!r}")

    def measure(self, api: str, address: str, kind: str, callers: int, seconds: float) -> Measured:
        count = max(callers, round(self._rates.get(kind, 4000) * seconds))
        host, port = split_address(address)
        options = f"-h {host} -p {port} -c {callers} -n {count} -r {KEYS} --csv".split()
        options += ["-a", self._password] if self._password else []
        command = ["redis-benchmark", *options, kind, *OF_REDIS_BENCHMARK[kind]]
        (row,) = csv.DictReader(subprocess.check_output(command, text=True).splitlines())
        rate = self._rates[kind] = float(row["rps"])
        return Measured(count, count / rate, float(row["p50_latency_ms"]), float(row["p99_latency_ms"]))


class RunningWithLua(Running):
    password = ""

    def cpu_s(self) -> dict[int, float]:
        """Includes the nodes' children. A Lua process starts during the warm-up, and outlasts the round."""
        command = ["pgrep", "-P", ",".join(map(str, self.pids))]
        children = subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout.split()
        return {pid: cpu_s(pid) for pid in (*self.pids, *map(int, children))}


@contextmanager
def redis_server(options: tuple[str, ...], directory: Path) -> Iterator[Running]:
    with real_redis(directory, *options) as server:
        yield Running(server.address, (server.pid,))


@contextmanager
def redis_port(
    at_leader: bool, source: Path, directory: Path, *, has_users: bool = False
) -> Iterator[Running]:
    with LocalCluster(directory, shards=auto_shards(3, 3), redis=True) as cluster:
        cluster.python_path = [source]
        cluster.start()
        cluster.wait_until_served(60)
        cluster.wait_for_cores()
        leader = cluster.leader_of(ShardMap(cluster.shards).shard_of(PREFIXES[0]))
        address = next(address for name, address in cluster.redis.items() if (name == leader) == at_leader)
        eventually(lambda: RedisNodes.answers(address))
        running = RunningWithLua(address, tuple(map(cluster.pid, cluster.names)))
        if has_users:
            kvctl(cluster, "role", "set", "bench", "redis 0").check_returncode()
            running.password = kvctl(cluster, "user", "add", "bench", "--role", "bench").stdout.strip()
            kvctl(cluster, "auth", "enable").check_returncode()
        yield running


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--revision", action="append", default=[], metavar="REV", help="of this project; may be repeated"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--brief", action="store_true", help="only the synced Redis and the port's leader")
    parser.add_argument("--authentication", action="store_true", help="also the leader, asked by a user")
    options = parser.parse_args()
    if options.authentication and not set(options.cases) <= set(OF_REDIS_BENCHMARK):
        parser.error(f"--authentication needs --cases among {', '.join(OF_REDIS_BENCHMARK)}")
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{options.directory} is in memory; name a directory on a disk")
    print(machine(options.directory))
    with tempfile.TemporaryDirectory(dir=options.directory, prefix="compare-") as scratch:
        compare(options, Path(scratch))


def compare(options: argparse.Namespace, scratch: Path) -> None:
    needs_go = any(case not in OF_REDIS_BENCHMARK for case in options.cases)
    load = Load(options.directory / "kvstore-bench", KEYS) if needs_go else None
    always = ("--appendonly", "yes", "--appendfsync", "always")
    synced = System("Redis, synced", "redis", partial(redis_server, always))
    in_memory = System("Redis, no disk", "redis", partial(redis_server, ()))
    http = System("HTTP", "kvstore", partial(our_cluster, auto_shards(3, 3), PROJECT))
    older = [
        System(revision, "redis", partial(redis_port, True, checked_out(revision, scratch)), (synced,))
        for revision in options.revision
    ]
    peers = synced, in_memory, http, *older
    port = System("port, leader", "redis", partial(redis_port, True, PROJECT), peers)
    follower = System("port, follower", "redis", partial(redis_port, False, PROJECT), (port,))
    systems = [synced, *older, port] if options.brief else [in_memory, synced, http, *older, port, follower]
    if options.authentication:
        systems.append(
            System("port, user", "redis", partial(redis_port, True, PROJECT, has_users=True), (synced,))
        )
    for number in range(options.rounds):
        print(f"round {number + 1} of {options.rounds}", flush=True)
        for system in systems if number % 2 == 0 else reversed(systems):
            cases = {case: CASES[case] for case in options.cases if system is not http or case in OF_HTTP}
            if not cases:
                continue
            by_tool = {case: cases.pop(case) for case in OF_REDIS_BENCHMARK if case in cases}
            with tempfile.TemporaryDirectory(dir=scratch) as place, system.start(Path(place)) as running:
                for driver, driven in (
                    (load, cases),
                    (RedisBenchmark(getattr(running, "password", "")), by_tool),
                ):
                    if driven:
                        measure(driver, system, running, driven, options.seconds)
    report(systems, options.cases)
    if needs_go:
        report_shares(port)


def report_shares(port: System) -> None:
    """The port's other cases, as shares of its own plain SET or GET."""
    rates = {
        case: statistics.median(each.per_s for each in samples) for case, samples in port.samples.items()
    }
    print(f"\n{port.name}")
    for case, rate in rates.items():
        plain = "get" if case == "get-16" else "put"
        if case not in OF_HTTP and case not in OF_REDIS_BENCHMARK and plain in rates:
            print(f"  {case:<6} {rate / rates[plain]:.2f} of {plain}")


if __name__ == "__main__":
    main()
