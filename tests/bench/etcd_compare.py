"""Runs one load against this cluster, etcd and older revisions of this project, in turns; prints the ratios.

    python -m tests.bench.etcd_compare --etcd /path/to/etcd --etcd /usr/bin/etcd --rounds 5 --seconds 5
    python -m tests.bench.etcd_compare --revision v0.1 --shards 16

Three processes each, default settings, on the disk of `--directory` (refused if that is in memory), wrk
with 64 connections, 64-byte values, 100,000 random keys that all exist. In each round every system is
started on an empty directory, filled, measured and stopped, so that neither works beside the other. A run
with a single answer outside 2xx is void and ends the comparison. The peer of a case is the best of the
given etcd binaries, by median over the rounds. A revision is taken from git, runs in this Python, and is
compared with the cluster of as many shards.

Cases: `put`, `get` (linearizable) and `batch` with 64 connections, `put-1` and `get-1` with one. etcd is
asked at its leader. This store is asked at the leader of its only shard, and again, with 16 shards, at one
node for keys of all shards. etcd has no batch of independent operations; its figure is a transaction of as
many puts. Syncs are counted by each system's own metrics and shown per second beside the operations.
"""

import argparse
import json
import os
import platform
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from chaos.targets.local import PROJECT, LocalCluster
from tests.bench import wrk
from tests.bench.processes import cpu_s
from tests.bench.revisions import checked_out

CASES = {
    "put": ("put", 64),
    "get": ("get", 64),
    "batch": ("batch", 64),
    "put-1": ("put", 1),
    "get-1": ("get", 1),
}
"""Case to (kind of request, connections). All keys exist before the first case of a round."""

ETCD_PORTS = range(23_790, 23_800)
SYNCS = {"etcd": "etcd_disk_wal_fsync_duration_seconds_count", "ours": "kv_wal_fsyncs_total"}


@dataclass
class Sample:
    measured: wrk.Measured
    syncs_per_s: float
    cpu_us: float
    """Processor time of all three servers for one operation: comparable also where others use the machine."""


@dataclass(frozen=True)
class Running:
    """A system under test: where to ask it, and its processes."""

    address: str
    pids: tuple[int, ...]

    def cpu_s(self) -> float:
        """Processor time that its processes have used so far."""
        return sum(map(cpu_s, self.pids))


@dataclass
class System:
    """One thing that is compared: `name` for people, `api` that it speaks (etcd or ours), samples by case."""

    name: str
    api: str
    start: Callable[[Path], AbstractContextManager[Running]]
    """Runs it on an empty directory."""
    older: tuple["System", ...] = ()
    """Other revisions that its figures are compared with."""
    samples: dict[str, list[Sample]] = field(default_factory=dict)

    def rates(self, case: str) -> list[float]:
        return [sample.measured.operations_per_s for sample in self.samples.get(case, [])]

    def cpu(self, case: str) -> list[float]:
        return [sample.cpu_us for sample in self.samples.get(case, [])]

    def p50s(self, case: str) -> list[float]:
        return [sample.measured.p50_ms for sample in self.samples.get(case, [])]


@contextmanager
def etcd_cluster(binary: str, directory: Path) -> Iterator[Running]:
    """Three members with default settings, asked at the leader."""
    names = ["e1", "e2", "e3"]
    client = {name: f"127.0.0.1:{ETCD_PORTS[2 * i]}" for i, name in enumerate(names)}
    peer = {name: f"http://127.0.0.1:{ETCD_PORTS[2 * i + 1]}" for i, name in enumerate(names)}
    seeds = ",".join(f"{name}={address}" for name, address in peer.items())
    processes = []
    try:
        for name in names:
            command = [
                binary, "--name", name, "--data-dir", str(directory / name),
                "--listen-client-urls", f"http://{client[name]}",
                "--advertise-client-urls", f"http://{client[name]}",
                "--listen-peer-urls", peer[name], "--initial-advertise-peer-urls", peer[name],
                "--initial-cluster", seeds, "--initial-cluster-state", "new",
            ]  # fmt: skip
            with (directory / f"{name}.log").open("wb") as log:
                processes.append(subprocess.Popen(command, stdout=log, stderr=log))
        yield Running(_etcd_leader(client), tuple(process.pid for process in processes))
    finally:
        for process in processes:
            process.kill()
            process.wait()


def _etcd_leader(client: dict[str, str]) -> str:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        for address in client.values():
            try:
                told = _post(f"http://{address}/v3/maintenance/status", {})
            except OSError:
                continue
            if told.get("leader") and told["leader"] == told["header"]["member_id"]:
                return address
        time.sleep(0.2)
    raise SystemExit("etcd elected no leader within 30 s")


def _post(url: str, document: Any) -> Any:
    request = urllib.request.Request(url, json.dumps(document).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=2) as reply:
        return json.load(reply)


@contextmanager
def our_cluster(shards: int, source: Path, directory: Path) -> Iterator[Running]:
    """Three nodes of the source with default settings, asked at the leader, with many shards at any node."""
    with LocalCluster(directory, shards=shards) as cluster:
        cluster.python_path = [source]
        cluster.start()
        cluster.wait_until_served(60)
        leader = cluster.leader_of(0) if shards == 1 else cluster.names[0]
        assert leader is not None, "served clusters have leaders"
        yield Running(cluster.client[leader], tuple(map(cluster.pid, cluster.names)))


class Bench:
    """Measures systems in turns. `seconds` is the length of each run."""

    def __init__(self, directory: Path, seconds: int, cases: Sequence[str]) -> None:
        self._directory = directory
        self._seconds = seconds
        self._cases = cases
        self._scripts: dict[str, Path] = {}
        for peer, loads, requests in (
            ("etcd", wrk.ETCD_LOADS, wrk.etcd_requests),
            ("ours", wrk.OUR_LOADS, wrk.our_requests),
        ):
            place = directory / f"scripts-{peer}"
            place.mkdir()
            for kind, load in loads.items():
                self._scripts[f"{peer}-{kind}"] = wrk.write_script(place, load, requests(kind))

    def measure(self, system: System, running: Running, seed: int) -> None:
        """Fill the keys, then run every case once."""
        peer, address = system.api, running.address
        self._fill(peer, address)
        loads = wrk.ETCD_LOADS if peer == "etcd" else wrk.OUR_LOADS
        for case in self._cases:
            kind, connections = CASES[case]
            before, begun, cpu_s = self._syncs(peer, address), time.monotonic(), running.cpu_s()
            measured = wrk.run(
                self._scripts[f"{peer}-{kind}"], loads[kind], address, connections, self._seconds, seed
            )
            length_s = time.monotonic() - begun
            syncs = (self._syncs(peer, address) - before) / length_s
            cpu_us = (running.cpu_s() - cpu_s) / (measured.operations_per_s * self._seconds) * 1e6
            system.samples.setdefault(case, []).append(Sample(measured, syncs, cpu_us))
            rate = f"{measured.operations_per_s:>10,.0f}/s"
            latency = f"p50 {measured.p50_ms:8.2f} ms  p99 {measured.p99_ms:8.2f} ms"
            cost = f"{syncs:7,.0f} syncs/s  {cpu_us:6.0f} us CPU"
            print(f"  {system.name:<14} {case:<6} {rate}  {latency}  {cost}", flush=True)

    def _fill(self, peer: str, address: str) -> None:
        requests = wrk.etcd_requests("batch") if peer == "etcd" else wrk.our_requests("batch")
        content_type = (wrk.ETCD_LOADS if peer == "etcd" else wrk.OUR_LOADS)["batch"].content_type
        for target, body in requests:
            request = urllib.request.Request(
                f"http://{address}{target}", body, {"Content-Type": content_type}, method="POST"
            )
            with urllib.request.urlopen(request, timeout=30) as reply:
                reply.read()

    def _syncs(self, peer: str, address: str) -> float:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as reply:
            for line in reply.read().decode().splitlines():
                if line.startswith(SYNCS[peer]):
                    return float(line.rpartition(" ")[2])
        return float("nan")


def report(systems: Sequence[System], cases: Sequence[str]) -> None:
    """Medians with their spread, and ratios by round to the better etcd and to older revisions."""
    columns = f"{'median':>11} {'min':>10} {'max':>10} {'p50 ms':>8} {'CPU us':>7} {'ratio':>6}  spread"
    print(f"\n{'system':<14} {'case':<6} {columns}")
    etcds = [system for system in systems if system.api == "etcd"]
    for case in cases:
        best = sorted(etcds, key=lambda etcd: _median(etcd.rates(case)))[-1:]
        for system in systems:
            rates, p50s = system.rates(case), system.p50s(case)
            if not rates:
                continue
            line = f"{system.name:<14} {case:<6} {_median(rates):>11,.0f} {min(rates):>10,.0f}"
            line += f" {max(rates):>10,.0f} {_median(p50s):>8.2f} {_median(system.cpu(case)):>7.0f}"
            for other in () if system in etcds else (*best, *system.older):
                ratios = [own / theirs for own, theirs in zip(rates, other.rates(case), strict=True)]
                line += f" {_median(ratios):>5.2f}x  {min(ratios):.2f}..{max(ratios):.2f} of {other.name}"
            print(line)


def _median(values: Sequence[float]) -> float:
    return statistics.median(values) if values else 0.0


def machine(directory: Path) -> str:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.partition(":")[2].strip() for line in lines if "model name" in line), "unknown CPU")
    system = f"Linux {platform.release()}, Python {platform.python_version()}"
    return f"{os.cpu_count()} cores {model}, {system}, {filesystem_of(directory)}"


def filesystem_of(directory: Path) -> str:
    """Type of the file system that holds `directory`."""
    mounts = [line.split()[1:3] for line in Path("/proc/mounts").read_text().splitlines()]
    resolved = str(directory.resolve())
    inside = [(point, kind) for point, kind in mounts if (resolved + "/").startswith(point.rstrip("/") + "/")]
    return max(inside, key=lambda mount: len(mount[0]))[1]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--etcd", action="append", default=[], metavar="BINARY", help="may be repeated")
    parser.add_argument(
        "--revision", action="append", default=[], metavar="REV", help="of this project; may be repeated"
    )
    parser.add_argument(
        "--shards", type=int, nargs="*", default=[1, 16], help="clusters of this store to run"
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--json", type=Path, help="write all samples here")
    options = parser.parse_args()
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{options.directory} is in memory; name a directory on a disk")
    print(machine(options.directory))
    systems = [System(_version(binary), "etcd", partial(etcd_cluster, binary)) for binary in options.etcd]
    with tempfile.TemporaryDirectory(dir=options.directory, prefix="compare-") as name:
        scratch = Path(name)
        sources = {revision: checked_out(revision, scratch) for revision in options.revision}
        for shards in options.shards:
            older = tuple(
                System(f"{revision}/{shards}", "ours", partial(our_cluster, shards, source))
                for revision, source in sources.items()
            )
            systems += [
                *older,
                System(f"kvstore/{shards}", "ours", partial(our_cluster, shards, PROJECT), older),
            ]
        bench = Bench(scratch, options.seconds, options.cases)
        for number in range(options.rounds):
            print(f"round {number + 1} of {options.rounds}", flush=True)
            # The order turns around, so that a disk or a neighbour that gets slower favours nobody.
            for system in systems if number % 2 == 0 else reversed(systems):
                with tempfile.TemporaryDirectory(dir=scratch) as place, system.start(Path(place)) as running:
                    bench.measure(system, running, number)
    report(systems, options.cases)
    if options.json:
        options.json.write_text(json.dumps({system.name: _plain(system) for system in systems}, indent=1))


def _version(binary: str) -> str:
    told = subprocess.run([binary, "--version"], capture_output=True, text=True, check=True).stdout
    return f"etcd/{told.split()[2]}"


def _plain(system: System) -> dict[str, list[dict[str, float]]]:
    return {
        case: [
            {**vars(sample.measured), "syncs_per_s": sample.syncs_per_s, "cpu_us": sample.cpu_us}
            for sample in samples
        ]
        for case, samples in system.samples.items()
    }


if __name__ == "__main__":
    main()
