"""Lets thousands of callers act at the same moment, at etcd and at each port, while a bystander works.

    python -m tests.bench.crowds
    python -m tests.bench.crowds --rows lists mutex --stores etcd etcd-port

Needs Go, and etcdctl for `logins` at etcd. Each crowd (`crowds.go`) gets three new nodes, and calls their
leader. The bystander holds ten of etcd's leases of 3 s, and writes at the crowd's port every 10 ms. Its
longest wait is given for three phases: while the crowd gathers, acts and leaves. `CPU` is that of the busiest
node while the crowd acts, and `memory` the highest peak of a node.

    watches   watches see 300 deletes; etcd's share 100 connections. Redis: subscribers get 30 messages
    lists     callers list the same 1,000 keys. Redis: a hash
    ranges    each caller lists another range of 1,000 keys. Redis has no ranges of keys
    mutex     sessions each take Go's Mutex once. HTTP: a lock. Redis: a token in a list
    connects  clients connect, and get a key
    logins    the same with TLS and a login
    gets      clients that are connected already get a key
    leases    leases of 30 s are granted, and renewed at once and after 10 s. Redis: keys that expire
    polls     one write ends all long polls. Redis: blocked pops. etcd has neither
"""

import argparse
import json
import re
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from chaos.targets.local import PROJECT, LocalCluster
from tests.bench.aged import output_of, require_login_at_etcd
from tests.bench.etcd_compare import etcd_cluster, machine
from tests.bench.load import Load
from tests.bench.processes import cpu_s
from tests.bench.revisions import checked_out
from tests.support.certificates import Certificates

COUNTS = {
    "watches": 10_000,
    "lists": 1000,
    "ranges": 1000,
    "mutex": 500,
    "connects": 2000,
    "logins": 2000,
    "gets": 5000,
    "leases": 10_000,
    "polls": 9000,
}
APIS = {"etcd": "etcd", "etcd-port": "etcd", "http": "http", "redis": "redis"}
"""The protocol of each store."""
MISSING = {("polls", "etcd"), ("ranges", "redis")}
SETTLE_S = 1.0
"""The pause after a crowd has gathered, and after it has left."""


class Store(NamedTuple):
    addresses: dict[str, str]
    """The leader's, by protocol."""
    pids: tuple[int, ...]
    user: str
    terms: Callable[[], float]
    """Returns a number that each election raises."""


class CrowdFailed(Exception):
    pass


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=list(COUNTS), default=list(COUNTS))
    parser.add_argument("--stores", nargs="+", choices=list(APIS), default=list(APIS))
    parser.add_argument("--count", type=int, help="the size of each crowd, instead of its own")
    parser.add_argument("--etcd", metavar="BINARY", help="instead of the one that is built")
    parser.add_argument("--revision", help="of this project, instead of the working tree")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    print(machine(options.directory), flush=True)
    load = Load(options.directory / "kvstore-bench", 0)
    program, has_failed = load.build("crowds", "crowds.go"), False
    for row in options.rows:
        for name in (each for each in options.stores if (row, APIS[each]) not in MISSING):
            count = options.count or COUNTS[row]
            with tempfile.TemporaryDirectory(dir=options.directory, prefix="crowds-") as scratch:
                place = Path(scratch)
                tls = Certificates(place / "certificates", "target") if row == "logins" else None
                if name == "etcd":
                    start = partial(etcd, options.etcd or str(load.etcd))
                else:
                    start = partial(
                        ours, checked_out(options.revision, place) if options.revision else PROJECT
                    )
                with start(place, tls) as store:
                    flags = f"-count={count}", f"-ca={tls.ca if tls else ''}", f"-user={store.user}"
                    try:
                        figures = measure(
                            [str(program), *flags], store, APIS[name], "connects" if tls else row
                        )
                    except CrowdFailed:
                        figures, has_failed = "failed", True
            print(f"{count:>6,} {row:<9}{name:<10}{figures}", flush=True)
    sys.exit(has_failed)


def measure(command: list[str], store: Store, api: str, row: str) -> str:
    terms, command = store.terms(), [*command, f"-address={store.addresses[api]}"]
    with running(*command, "bystander", api, store.addresses["etcd"]) as bystander:
        ask(bystander)
        with running(*command, f"{api}/{row}") as crowd:
            answer_of(crowd)
            time.sleep(SETTLE_S)
            gathering_s, _ = ask(bystander)
            before = {pid: cpu_s(pid) for pid in store.pids}
            served_s = ask(crowd)
            busiest_s = max(cpu_s(pid) - before[pid] for pid in before)
            acting_s, _ = ask(bystander)
        time.sleep(SETTLE_S)
        leaving_s, lost_count = ask(bystander)
    return (
        f"served in {served_s:5.2f} s  CPU {busiest_s:5.2f} s"
        f"  waits {gathering_s:.2f} {acting_s:.2f} {leaving_s:.2f} s  lost leases {lost_count}"
        f"  elections {store.terms() - terms:.0f}  memory {max(map(peak_mib, store.pids))} MiB"
    )


@contextmanager
def etcd(binary: str, directory: Path, tls: Certificates | None) -> Iterator[Store]:
    with etcd_cluster(binary, directory, tls) as cluster:
        user = require_login_at_etcd(cluster, tls.ca) if tls else ""

        def term() -> int:
            return max(map(int, re.findall(r"at term (\d+)", (directory / "e1.log").read_text())))

        yield Store({"etcd": cluster.address}, cluster.pids, user, term)


@contextmanager
def ours(source: Path, directory: Path, tls: Certificates | None) -> Iterator[Store]:
    settings = {}
    if tls:
        stem = tls.directory / "{node}"
        files = {"certificate": f"{stem}.crt", "key": f"{stem}.key", "ca": tls.ca}
        settings["tls"] = {"client": files, "peer": files}
    with LocalCluster(directory, shards=1, settings=settings, etcd=True, redis=True) as cluster:
        if tls:
            cluster.tls = ssl.create_default_context(cafile=tls.ca)
            for name in cluster.names:
                tls.node(name)
        cluster.python_path = [source]
        cluster.start()
        cluster.wait_until_served(60)
        leader, user = cluster.leader_of(0), ""
        if tls:
            kvctl = sys.executable, "-m", "kvstore.cli", "--endpoints", cluster.url(leader), "--ca", tls.ca
            cluster.token = output_of(*kvctl, "auth", "enable")
            user = f"admin:{cluster.token}"
        addresses = {
            "etcd": cluster.etcd[leader],
            "http": cluster.client[leader],
            "redis": cluster.redis[leader],
        }
        pids = tuple(map(cluster.pid, cluster.names))
        yield Store(addresses, pids, user, lambda: cluster.metrics(leader)["kv_raft_term"])


@contextmanager
def running(*command: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            yield process
        finally:
            process.kill()


def ask(process: subprocess.Popen[bytes]) -> Any:
    process.stdin.write(b"\n")
    return answer_of(process)


def answer_of(process: subprocess.Popen[bytes]) -> Any:
    if not (line := process.stdout.readline()):
        raise CrowdFailed
    return json.loads(line)


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


if __name__ == "__main__":
    main()
