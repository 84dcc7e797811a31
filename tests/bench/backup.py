"""Checks backups under load and restores into other numbers of shards, and measures their speed:

    python -m tests.bench.backup                                  # ten backups, each into 4 and 64 shards
    python -m tests.bench.backup --backups 2 --keys 100000        # a short run

First about 500 transfers a second run on 16 shards while one backup after another is made. Each backup is
restored, and the sum of all accounts must hold. Then keys with values of 100 bytes are put in batches, backed
up and restored on nodes with RocksDB, and the rates and the memory of each process are printed. One more
backup runs beside 200 small calls a second, to measure its effect on their latency. Exits with 1 if a sum
does not hold.
"""

import argparse
import asyncio
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from chaos.targets.local import PROJECT, LocalCluster
from kvstore.client import Client
from tests.bench import foreground
from tests.support.transfers import OPENING, Transfers, open_accounts

ACCOUNTS = 1000
WARM_S = 5.0
BATCH = 1000
IN_FLIGHT = 8
"""The number of concurrent batches, the same as in a restore."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.backup")
    parser.add_argument("--backups", type=int, default=10)
    parser.add_argument("--shards", type=int, default=16)
    parser.add_argument("--into", default="4,64", help="numbers of shards to restore into")
    parser.add_argument("--per-s", type=float, default=550.0, help="transfers that are offered")
    parser.add_argument("--clients", type=int, default=256, help="transfers at a time, at most")
    parser.add_argument("--nodes", type=int, default=3, help="that take the transfers")
    parser.add_argument("--keys", type=int, default=1_000_000, help="for the rates; 0: none")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    options = parser.parse_args()
    is_right = True
    with tempfile.TemporaryDirectory(prefix="backup-", dir=options.directory) as place:
        if options.backups:
            backups = _under_transfers(Path(place), options)
            is_right = all([_holds(Path(place), int(shards), backups) for shards in options.into.split(",")])
        if options.keys:
            _rates(Path(place), options)
    return 0 if is_right else 1


@contextmanager
def _cluster(directory: Path, shards: int, nodes: int = 3) -> Iterator[LocalCluster]:
    with LocalCluster(directory, nodes=nodes, shards=shards) as cluster:
        cluster.start()
        cluster.wait_until_served(120)
        yield cluster


def _kvctl(cluster: LocalCluster, *arguments: str) -> tuple[float, int]:
    """Run kvctl; return its duration in seconds and its memory in MiB."""
    environment = os.environ | {"KVCTL_ENDPOINTS": ",".join(cluster.client.values())}
    begun = time.monotonic()
    with subprocess.Popen(
        [sys.executable, "-m", "kvstore.cli", *arguments], env=environment, cwd=PROJECT
    ) as running:
        _, status, usage = os.wait4(running.pid, 0)
    assert status == 0, f"kvctl {' '.join(arguments)} failed"
    return time.monotonic() - begun, usage.ru_maxrss >> 10


# ---- whether the sum holds


def _under_transfers(place: Path, options: argparse.Namespace) -> list[Path]:
    backups = [place / f"backup-{number}" for number in range(options.backups)]
    with _cluster(place / "source", options.shards, options.nodes) as cluster:
        addresses = list(cluster.client.values())
        with Client(*addresses, timeout=30.0) as client:
            open_accounts(client, ACCOUNTS)
        with Transfers(addresses, ACCOUNTS, options.per_s, clients=options.clients) as transfers:
            time.sleep(WARM_S)
            alone = _p99_ms(transfers.times_s)
            first, begun = transfers.done, time.monotonic()
            for backup in backups:
                _kvctl(cluster, "backup", "create", str(backup))
            seconds = time.monotonic() - begun
            print(
                f"{len(backups)} backups in {seconds:.1f} s beside {(transfers.done - first) / seconds:.0f} "
                f"transfers/s: p99 {_p99_ms(transfers.times_s[first:]):.0f} ms, without {alone:.0f} ms"
            )
    return backups


def _p99_ms(times_s: list[float]) -> float:
    return 1000 * sorted(times_s)[int(len(times_s) * 0.99)]


def _holds(place: Path, shards: int, backups: list[Path]) -> bool:
    right = 0
    with (
        _cluster(place / f"into-{shards}", shards, nodes=1) as cluster,
        Client(*cluster.client.values(), timeout=30.0) as client,
    ):
        for backup in backups:
            _kvctl(cluster, "backup", "restore", str(backup))
            # Read by a scan, because one transaction spans at most 64 shards.
            balances = [int(item.value) for item in client.scan()]
            right += (len(balances), sum(balances)) == (ACCOUNTS, ACCOUNTS * OPENING)
            client.delete_all()
    print(f"restored into {shards} shards: the sum holds in {right} of {len(backups)}")
    return right == len(backups)


# ---- rates


def _rates(place: Path, options: argparse.Namespace) -> None:
    backup = str(place / "large")
    with _cluster(place / "large-source", options.shards) as cluster:
        puts = options.keys / _put_all(cluster, options.keys)
        print(f"batch puts  {puts:8.0f} keys/s")
        seconds, mib = _kvctl(cluster, "backup", "create", backup)
        made = options.keys / seconds
        print(f"backup      {made:8.0f} keys/s, {made / puts:.2f} of puts  {_memory(cluster, mib)}")
        again = partial(asyncio.to_thread, _kvctl, cluster, "backup", "create", str(place / "again"))
        asyncio.run(foreground.compare(cluster, again))
    with _cluster(place / "large-target", options.shards) as cluster:
        seconds, mib = _kvctl(cluster, "backup", "restore", backup)
        restored = options.keys / seconds
        print(f"restore     {restored:8.0f} keys/s, {restored / puts:.2f} of puts  {_memory(cluster, mib)}")
        with Client(*cluster.client.values(), timeout=120.0) as client:
            begun = time.monotonic()
            assert client.count() == options.keys, "keys are missing"
            print(f"all keys counted in {time.monotonic() - begun:.1f} s")


def _put_all(cluster: LocalCluster, count: int) -> float:
    """Put all keys; return the duration in seconds."""
    begun = time.monotonic()
    with (
        Client(*cluster.client.values(), timeout=60.0) as client,
        ThreadPoolExecutor(IN_FLIGHT) as threads,
    ):

        def put(first: int) -> None:
            with client.batch() as batch:
                for number in range(first, min(first + BATCH, count)):
                    batch.put(f"key-{number:010}", b"%0100d" % number)

        sent = deque[Future[None]]()
        for first in range(0, count, BATCH):
            if len(sent) == IN_FLIGHT:
                sent.popleft().result()
            sent.append(threads.submit(put, first))
        for each in sent:
            each.result()
    return time.monotonic() - begun


def _memory(cluster: LocalCluster, kvctl_mib: int) -> str:
    peaks = []
    for name in cluster.names:
        status = Path(f"/proc/{cluster.pid(name)}/status").read_text()
        found = re.search(r"VmHWM:\s+(\d+)", status)
        peaks.append(int(found[1]) >> 10 if found else 0)
    return f"nodes at most {max(peaks)} MiB, kvctl {kvctl_mib} MiB"


if __name__ == "__main__":
    sys.exit(main())
