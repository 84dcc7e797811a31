"""Runs one load against etcd, this store and older revisions of it, in turns; prints the ratios.

    python -m tests.bench.etcd_compare
    python -m tests.bench.etcd_compare --revision HEAD~10 --shards 16 --cases put get put-1 get-1 batch

Needs Go. etcd and this store's etcd port are driven by etcd's Go client over gRPC, and this store's HTTP API
by Go's net/http (`load.go`). `--shards` without a number leaves the HTTP API out. Each system is three
processes with default settings, on the disk of `--directory` (refused if that is in memory). Values have 64
bytes, and keys are random and all exist. In each round every system is started on an empty directory, filled,
measured and stopped, so that no two run at the same time. A call that fails ends the comparison. A revision
is taken from git, runs in this Python, and is compared at the same number of shards.

Cases: `put`, `get` (linearizable) and `batch` (100 puts; for etcd a transaction) with 64 callers, `put-1` and
`get-1` with one. Requests to etcd go to its leader. Requests to this store go to the leader if there is one
shard, and otherwise all to the same node. The etcd port is measured at the leader of a single shard.
"""

import argparse
import json
import os
import platform
import ssl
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
from typing import Any, NamedTuple

from chaos.targets.local import PROJECT, LocalCluster, free_ports
from kvstore.base import interpreter
from tests.bench.load import Load, Measured
from tests.bench.processes import cpu_s
from tests.bench.revisions import checked_out
from tests.support.certificates import Certificates

CASES = {
    "put": ("put", 64),
    "get": ("get", 64),
    "batch": ("batch", 64),
    "put-1": ("put", 1),
    "get-1": ("get", 1),
}
"""Maps each case to (kind of request, number of callers)."""

COMPARED = {"rate": "per_s", "p99": "p99_ms", "CPU": "cpu_us", "busiest": "busiest_us"}
WARM_UP_S = 0.5


class Sample(NamedTuple):
    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    """Processor time of all three servers per operation. Comparable even on a shared machine."""
    busiest_us: float
    """That of the busiest process alone. A node uses one core, so this bounds its rate on any machine."""

    def __str__(self) -> str:
        latency = f"p50 {self.p50_ms:6.2f} ms  p99 {self.p99_ms:6.2f} ms"
        return f"{self.per_s:>8,.0f}/s  {latency}  {self.cpu_us:5.0f} us CPU, busiest {self.busiest_us:4.0f}"


class Ratio(NamedTuple):
    """Of one system's figure to another's, over the rounds."""

    median: float
    lowest: float
    highest: float

    def __str__(self) -> str:
        return f"{self.median:.2f} ({self.lowest:.2f}-{self.highest:.2f})"


@dataclass(frozen=True)
class Running:
    """A running system under test: its address and its processes."""

    address: str
    pids: tuple[int, ...]
    etcd_ports: dict[str, str] = field(default_factory=dict)
    http_url: str = ""

    def cpu_s(self) -> dict[int, float]:
        """Processor time that each of its processes has used so far."""
        return {pid: cpu_s(pid) for pid in self.pids}


@dataclass
class System:
    """One of the compared systems. `api` is as in `load.go`; `samples` are keyed by case."""

    name: str
    api: str
    start: Callable[[Path], AbstractContextManager[Running]]
    """Starts the system on an empty directory."""
    peers: tuple[System, ...] = ()
    """The systems against which this system's rates are reported as ratios."""
    samples: dict[str, list[Sample]] = field(default_factory=dict)

    def ratio(self, peer: System, case: str, figure: str = "per_s") -> Ratio:
        pairs = zip(self.samples[case], peer.samples[case], strict=True)
        ratios = [getattr(own, figure) / getattr(theirs, figure) for own, theirs in pairs]
        return Ratio(statistics.median(ratios), min(ratios), max(ratios))


@contextmanager
def etcd_cluster(binary: str, directory: Path, tls: Certificates | None = None) -> Iterator[Running]:
    """Three members with default settings. Requests go to the leader."""
    names, scheme = ["e1", "e2", "e3"], "https" if tls else "http"
    ports = free_ports(2 * len(names))
    client = {name: f"127.0.0.1:{ports[2 * i]}" for i, name in enumerate(names)}
    peer = {name: f"{scheme}://127.0.0.1:{ports[2 * i + 1]}" for i, name in enumerate(names)}
    seeds = ",".join(f"{name}={address}" for name, address in peer.items())
    processes = []
    try:
        for name in names:
            command = [
                binary, "--name", name, "--data-dir", str(directory / name),
                "--listen-client-urls", f"{scheme}://{client[name]}",
                "--advertise-client-urls", f"{scheme}://{client[name]}",
                "--listen-peer-urls", peer[name], "--initial-advertise-peer-urls", peer[name],
                "--initial-cluster", seeds, "--initial-cluster-state", "new",
            ]  # fmt: skip
            if tls:
                own = tls.node(name)
                command += [
                    "--cert-file", own.certificate, "--key-file", own.key,
                    "--peer-cert-file", own.certificate, "--peer-key-file", own.key,
                    "--peer-trusted-ca-file", tls.ca, "--peer-client-cert-auth",
                ]  # fmt: skip
            with (directory / f"{name}.log").open("wb") as log:
                processes.append(subprocess.Popen(command, stdout=log, stderr=log))
        yield Running(_etcd_leader(client, tls), tuple(process.pid for process in processes), client)
    finally:
        for process in processes:
            process.kill()
            process.wait()


def _etcd_leader(client: dict[str, str], tls: Certificates | None) -> str:
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        for address in client.values():
            try:
                status = _etcd_status(address, tls)
            except OSError:
                continue
            if status.get("leader") and status["leader"] == status["header"]["member_id"]:
                return address
        time.sleep(0.2)
    raise SystemExit("etcd elected no leader within 30 s")


def _etcd_status(address: str, tls: Certificates | None) -> Any:
    scheme, context = ("https", ssl.create_default_context(cafile=tls.ca)) if tls else ("http", None)
    url = f"{scheme}://{address}/v3/maintenance/status"
    request = urllib.request.Request(url, b"{}", {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=2, context=context) as reply:
        return json.load(reply)


@contextmanager
def our_cluster(
    shards: int,
    source: Path,
    directory: Path,
    etcd: bool = False,
    tls: Certificates | None = None,
    nodes: int = 3,
) -> Iterator[Running]:
    """Nodes with default settings. Requests go to the leader; with many shards, to any node."""
    settings = {}
    if tls:
        stem = tls.directory / "{node}"
        files = {"certificate": f"{stem}.crt", "key": f"{stem}.key", "ca": tls.ca}
        settings["tls"] = {"client": files, "peer": files}
    with LocalCluster(directory, nodes, shards, settings, etcd=etcd) as cluster:
        if tls:
            cluster.tls = ssl.create_default_context(cafile=tls.ca)
            for name in cluster.names:
                if not (tls.directory / f"{name}.crt").exists():
                    tls.node(name)
        cluster.python_path = [source]
        cluster.start()
        cluster.wait_until_served(60)
        leader = cluster.leader_of(0) if shards == 1 else cluster.names[0]
        assert leader is not None, "served clusters have leaders"
        addresses = cluster.etcd if etcd else cluster.client
        pids = tuple(map(cluster.pid, cluster.names))
        yield Running(addresses[leader], pids, cluster.etcd, cluster.url(leader))


def measure(
    load: Load, system: System, running: Running, cases: dict[str, tuple[str, int]], seconds: float
) -> None:
    """Fill the keys, then run every case once."""
    load.fill(system.api, running.address)
    for case, (kind, callers) in cases.items():
        run = partial(load.measure, system.api, running.address, kind, callers)
        run(WARM_UP_S)
        sample(system, running, case, partial(run, seconds))


def sample(system: System, running: Running, case: str, run: Callable[[], Measured]) -> None:
    cpu_before_s = running.cpu_s()
    operations, took_s, p50_ms, p99_ms = run()
    cpu_us = [(s - cpu_before_s.get(pid, 0)) / operations * 1e6 for pid, s in running.cpu_s().items()]
    taken = Sample(operations / took_s, p50_ms, p99_ms, sum(cpu_us), max(cpu_us))
    system.samples.setdefault(case, []).append(taken)
    print(f"  {system.name:<14} {case:<6} {taken}", flush=True)


def report(systems: Sequence[System], cases: Sequence[str]) -> None:
    """Medians over the rounds, and the ratios in each round, with their spread."""
    for case in cases:
        print(f"\n{case}")
        for system in (each for each in systems if case in each.samples):
            samples = system.samples[case]
            print(f"  {system.name:<14} {Sample(*map(statistics.median, zip(*samples, strict=True)))}")
            for peer in (each for each in system.peers if case in each.samples):
                ratios = (f"{name} {system.ratio(peer, case, figure)}" for name, figure in COMPARED.items())
                print(f"    times {peer.name}: {', '.join(ratios)}", flush=True)


def machine(directory: Path) -> str:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next((line.partition(":")[2].strip() for line in lines if "model name" in line), "unknown CPU")
    system = f"Linux {platform.release()}, {filesystem_of(directory)}, {interpreter.describe()}"
    text = f"{os.cpu_count()} cores {model}, {system}"
    if interpreter.is_optimised() is False:
        text += "\nwarning: this Python was built without optimisation; the nodes are slower than need be"
    return text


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
    parser.add_argument("--etcd", metavar="BINARY", help="instead of the one that is built")
    parser.add_argument(
        "--revision", action="append", default=[], metavar="REV", help="of this project; may be repeated"
    )
    parser.add_argument("--shards", type=int, nargs="*", default=[1, 4, 16], help="clusters to run")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--keys", type=int, default=2000, help="a multiple of 100")
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=["put", "get"])
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--json", type=Path, help="write all samples here")
    options = parser.parse_args()
    if options.keys <= 0 or options.keys % 100:
        parser.error(f"--keys must be a positive multiple of 100, not {options.keys}")
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{options.directory} is in memory; name a directory on a disk")
    print(machine(options.directory))
    load = Load(options.directory / "kvstore-bench", options.keys)
    binary = options.etcd or str(load.etcd)
    etcd = System(_version(binary), "etcd", partial(etcd_cluster, binary))
    systems = [etcd, System("etcd port", "etcd", partial(our_cluster, 1, PROJECT, etcd=True), (etcd,))]
    with tempfile.TemporaryDirectory(dir=options.directory, prefix="compare-") as name:
        scratch = Path(name)
        sources = {revision: checked_out(revision, scratch) for revision in options.revision}
        for shards in options.shards:
            older = [
                System(f"{revision}/{shards}", "kvstore", partial(our_cluster, shards, source), (etcd,))
                for revision, source in sources.items()
            ]
            ours = partial(our_cluster, shards, PROJECT)
            systems += [*older, System(f"kvstore/{shards}", "kvstore", ours, (etcd, *older))]
        for number in range(options.rounds):
            print(f"round {number + 1} of {options.rounds}", flush=True)
            # Reverse the order in every other round, so that a machine that slows down favours no system.
            for system in systems if number % 2 == 0 else reversed(systems):
                with tempfile.TemporaryDirectory(dir=scratch) as place, system.start(Path(place)) as running:
                    measure(
                        load, system, running, {case: CASES[case] for case in options.cases}, options.seconds
                    )
    report(systems, options.cases)
    if options.json:
        options.json.write_text(json.dumps({system.name: _plain(system) for system in systems}, indent=1))


def _version(binary: str) -> str:
    output = subprocess.run([binary, "--version"], capture_output=True, text=True, check=True).stdout
    return f"etcd/{output.split()[2]}"


def _plain(system: System) -> dict[str, list[dict[str, float]]]:
    return {case: [sample._asdict() for sample in samples] for case, samples in system.samples.items()}


if __name__ == "__main__":
    main()
