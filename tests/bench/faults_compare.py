"""Gives this store and etcd the same lasting faults, and prints outage and p99 as a Markdown table.

    python -m tests.bench.faults_compare
    python -m tests.bench.faults_compare --faults hung-node --seconds 10

Needs root, Go, strace and the tools of the chaos target `hosts`. docs/reference/performance.md explains the
load and the columns. Each fault gets new clusters. The load is light, so both stores run at the same time,
each in its own network. A fault that leaves no evidence ends the comparison.
"""

import argparse
import asyncio
import json
import random
import statistics
import sys
import tempfile
import time
import urllib.request
from base64 import b64encode
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from chaos.catalogue import NETWORKS, missing_for
from chaos.faults.injection import Injection
from chaos.faults.network import between, silenced
from chaos.targets.network import NetworkedCluster
from kvstore.client import AsyncClient, Client, KvError
from tests.bench.etcd_compare import filesystem_of, machine
from tests.bench.load import Load

FAULTS = {
    "none": "none",
    "thin-link": "a node catches up at 20 Mbit/s",
    "broken-pair": "no link between two nodes",
    "small-packets": "a node's links drop packets above 1,400 bytes",
    "silent-connections": "a node's peer connections go silent",
    "slow-disk": "a node's syncs take 300 ms",
    "far-node": "a node is 150 ms from its peers",
    "flapping-node": "a node is cut off for 3 s in every 6",
    "hung-node": "a node hangs",
}
CALLS_PER_S = 40
KEYS = 1000
VALUE_BYTES = 4096
TIMEOUT_S = 5
SLOW_S = 1.0
SLOT_S = 0.25
WARM_UP_S = 2
END_S = 5
FLAP_S = 3

type Calls = list[tuple[float, bool]]
"""The seconds of each call, and whether it succeeded, in the order in which they began."""


class Ours(NetworkedCluster):
    def put(self, name: str, values: dict[str, bytes]) -> None:
        with Client(self.client[name], timeout=30) as kv:
            for key, value in values.items():
                kv.put(key, value)

    def call(self, seconds: int) -> Calls:
        value = random.randbytes(VALUE_BYTES)

        async def one(kv: AsyncClient, number: int, due: float) -> tuple[float, bool]:
            await asyncio.sleep(due - time.monotonic())
            key = f"key{random.randrange(KEYS)}"
            try:
                await (kv.get(key) if number % 2 else kv.put(key, value))
            except KvError:
                return time.monotonic() - due, False
            return time.monotonic() - due, True

        async def run() -> Calls:
            async with AsyncClient(*self.client.values(), timeout=TIMEOUT_S) as kv:
                start, numbers = time.monotonic(), range(seconds * CALLS_PER_S)
                return await asyncio.gather(*(one(kv, each, start + each / CALLS_PER_S) for each in numbers))

        return asyncio.run(run())


class Etcd(NetworkedCluster):
    def __init__(self, directory: Path, binary: Path, load: Load, program: str) -> None:
        super().__init__(directory, program=program, shards=1)
        self._binary, self._load = binary, load

    def command(self, name: str) -> list[str]:
        peer = f"http://{self.peer[name]}"
        return [
            *self.enter_command[name], str(self._binary), "--name", name, "--data-dir", str(self.data[name]),
            "--listen-client-urls", self.url(name), "--advertise-client-urls", self.url(name),
            "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
            "--initial-cluster", ",".join(f"{each}=http://{address}" for each, address in self.peer.items()),
        ]  # fmt: skip

    def leaders(self, asked: str | None = None) -> dict[int, str | None]:
        statuses = {name: self._post(name, "/v3/maintenance/status", {}) for name in self.running()}
        names = {status["header"]["member_id"]: name for name, status in statuses.items()}
        return {0: names.get(statuses[asked or self.running()[0]].get("leader"))}

    def put(self, name: str, values: dict[str, bytes]) -> None:
        for key, value in values.items():
            self._post(name, "/v3/kv/put", {"key": key.encode(), "value": value})

    def call(self, seconds: int) -> Calls:
        return self._load.paced(",".join(self.client.values()), seconds, CALLS_PER_S, VALUE_BYTES)

    def _post(self, name: str, target: str, fields: dict[str, bytes]) -> Any:
        body = json.dumps({field: b64encode(value).decode() for field, value in fields.items()})
        with urllib.request.urlopen(self.url(name, target), body.encode(), 30) as reply:
            return json.load(reply)


def trial(fault: str, seconds: int, directory: Path, store: type[Ours | Etcd], *arguments: Any) -> Calls:
    """Returns the calls that began during the fault. It moves its process into the cluster's network."""
    with (
        tempfile.TemporaryDirectory(dir=directory) as place,
        store(Path(place), *arguments, program=NETWORKS["hosts"]) as cluster,
        ThreadPoolExecutor(1) as thread,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        victim = leader = statistics.mode(cluster.leaders().values())
        if fault == "thin-link":
            victim = next(name for name in cluster.names if name != leader)
            cluster.kill(victim)
            cluster.put(leader, {f"missed{number}": random.randbytes(256 << 10) for number in range(128)})
        calls = thread.submit(cluster.call, WARM_UP_S + seconds)
        time.sleep(WARM_UP_S)
        if fault != "none" and not inflict(cluster, fault, victim, calls):
            raise SystemExit(f"{fault} had no effect on {store.__name__}")
        cluster.complain_about_dead()
        return calls.result()[WARM_UP_S * CALLS_PER_S :]


def inflict(cluster: NetworkedCluster, fault: str, victim: str, calls: Future[Calls]) -> bool:
    """Keep up the fault until the last call has ended. Returns whether it took effect."""
    others = [name for name in cluster.names if name != victim]
    links = between([victim], others)
    match fault:
        case "hung-node":
            cluster.pause(victim)
            wait([calls])
            return bool(cluster.pause_evidence(victim))
        case "slow-disk":
            record = cluster.directory / "strace"
            with Injection(cluster.pid(victim), "fsync,fdatasync", "delay_exit=300000", record) as injection:
                wait([calls])
            return injection.effects > 0
        case "thin-link":
            cluster.break_links(between([victim], others, {"bytes_per_s": 20_000_000 // 8}))
            cluster.start(victim)
        case "broken-pair":
            cluster.break_links(between([victim], others[:1]))
        case "small-packets":
            cluster.break_links(between([victim], others, {"packet_bytes_max": 1400}))
        case "silent-connections":
            cluster.break_links(silenced(cluster, links))
        case "far-node":
            cluster.break_links(between([victim], others, {"delay_ms": [75, 75]}))
        case "flapping-node":
            while not calls.done():
                handle = cluster.break_links(links)
                wait([calls], FLAP_S)
                cluster.mend_links(handle)
                wait([calls], FLAP_S)
    wait([calls])
    return cluster.packets(links, ("dropped", "delayed")) > 0


def figures(calls: Calls) -> list[str]:
    bad = [number for number, (seconds, is_ok) in enumerate(calls) if seconds >= SLOW_S or not is_ok]
    outage_s = SLOT_S * len({number // (CALLS_PER_S * SLOT_S) for number in bad})
    failed_count = sum(not is_ok for _, is_ok in calls)
    return [f"{outage_s:g}", str(failed_count), p99_ms(calls), p99_ms(calls[-END_S * CALLS_PER_S :])]


def p99_ms(calls: Calls) -> str:
    """A call that failed counts with the whole timeout."""
    times = sorted(seconds if is_ok else TIMEOUT_S for seconds, is_ok in calls)
    return f"{times[len(times) * 99 // 100] * 1000:,.0f}"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--faults", nargs="+", choices=list(FAULTS), default=list(FAULTS))
    parser.add_argument("--seconds", type=int, default=24, help="of each fault")
    parser.add_argument("--etcd", type=Path, metavar="BINARY", help="instead of the one that is built")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    options = parser.parse_args()
    directory = options.directory.resolve()
    if options.seconds < END_S:
        parser.error(f"--seconds must be at least {END_S}, not {options.seconds}")
    if missing := missing_for(options.faults, "hosts"):
        raise SystemExit(missing)
    if filesystem_of(directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{directory} is in memory; name a directory on a disk")
    print(machine(directory), file=sys.stderr)
    load = Load(directory / "kvstore-bench", KEYS)
    stores = (Ours,), (Etcd, (options.etcd or load.etcd).resolve(), load)
    print("| fault | outage, s | etcd | failed calls | etcd | p99, ms | etcd | p99 at the end, ms | etcd |")
    print("|---" * 9 + "|", flush=True)
    for fault in options.faults:
        seconds = END_S if fault == "none" else options.seconds
        with ProcessPoolExecutor(len(stores)) as processes:
            trials = [processes.submit(trial, fault, seconds, directory, *store) for store in stores]
        pairs = zip(*(figures(each.result()) for each in trials), strict=True)
        print(f"| {FAULTS[fault]} | {' | '.join(cell for pair in pairs for cell in pair)} |", flush=True)


if __name__ == "__main__":
    main()
