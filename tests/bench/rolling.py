"""Restarts each node and then replaces one, under steady puts, beside etcd. Prints a Markdown table.

    python -m tests.bench.rolling
    python -m tests.bench.rolling --stores ours 4604a584 --steps restart replace --mbit 0 100 --shards 64

Needs root, Go and the tools of the chaos target `hosts`. A store is `ours`, `etcd`, or a revision or checkout
of this project. The stores run one after another. Each is filled once with values that do not compress, and
then takes all steps at each speed of `--mbit`. That limits what each node receives; 0 leaves the machine's
virtual network as fast as it is.

A step is timed from the start of the node's process until the next node can stop. For etcd that is when the
member has applied what the others had a moment before. *Missed* is what was put from the node's stop until
then, and for a replacement all data too. *Received* is all that reached the node's network interface. Log
read, processor time and writes are those of the whole cluster, memory and disk those of its largest node.
etcd's memory includes the mapped pages of its database.

`kept_log.py` measures a full budget of log, and the rate of puts while a member is away.
"""

import argparse
import http.client
import json
import os
import random
import subprocess
import sys
import tempfile
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from itertools import count, cycle
from pathlib import Path
from typing import Any

from chaos.catalogue import NETWORKS
from chaos.targets.network import NetworkedCluster, can_make_networks
from kvstore.client import Client, KvError
from tests.bench.etcd_compare import filesystem_of, machine
from tests.bench.faults_compare import TIMEOUT_S, Etcd
from tests.bench.load import Load
from tests.bench.processes import cpu_s, peak_rss_mib, reset_peak_rss
from tests.bench.revisions import source_of

MB = 10**6
FILL_BYTES = MB
FILL_PUTS_MAX = 128
"""The bounds of one request while a store is filled, which etcd's defaults allow."""
CALLERS_MAX = 256
POLL_S = 0.2
NOISE = random.randbytes(16 << 20)
COLUMNS = (
    "store", "Mbit/s", "step", "next can stop, s", "missed, MB", "received, MB", "log read, MB", "snapshots",
    "failed writes", "longest write, ms", "processor, s", "memory, MiB", "disk, MB",
)  # fmt: skip


class Ours(NetworkedCluster):
    SNAPSHOT_LINE = "installed snapshot"

    @cached_property
    def _kv(self) -> Client:
        return Client(*self.client.values(), timeout=TIMEOUT_S)

    def fill(self, values: dict[str, bytes]) -> None:
        with self._kv.batch(timeout=60) as batch:
            for key, value in values.items():
                batch.put(key, value)

    def write(self, key: str, value: bytes) -> bool:
        try:
            self._kv.put(key, value)
        except KvError:
            return False
        return True

    def remove(self, lost: str) -> None:
        def is_accepted() -> bool:
            with suppress(KvError):
                return bool(self._kv.fetch("DELETE", f"/v1/nodes/{lost}?dead=1"))
            return False

        self.wait_until(is_accepted, 60, f"{lost} cannot be removed", POLL_S)

    def is_level(self, name: str) -> bool:
        asked, following = (each for each in self.running() if each != name)
        return bool(self.get(asked, f"/v1/nodes/{following}/can-stop", 30)["can_stop"])

    def log_read_bytes(self, name: str) -> float:
        return self.metrics(name).get("kv_wal_read_bytes_total", 0)


class Theirs(Etcd):
    SNAPSHOT_LINE = '"applied snapshot"'

    def __init__(self, directory: Path, binary: Path, **options: Any) -> None:
        NetworkedCluster.__init__(self, directory, **options)
        self._binary = binary
        self._connections = threading.local()

    def command(self, name: str) -> list[str]:
        state = "existing" if name in self._joined_at else "new"
        return [
            *super().command(name),
            f"--initial-cluster-state={state}",
            f"--quota-backend-bytes={8 << 30}",
        ]

    def start(self, *names: str) -> None:
        for name in {*names} - {*self.names}:
            self._change_members("add", {"peerURLs": [f"http://{self.peer[name]}"]})
        super().start(*names)

    def fill(self, values: dict[str, bytes]) -> None:
        puts = [{"request_put": _put(key, value)} for key, value in values.items()]
        self._call(self.names[0], "kv/txn", {"success": puts}, 60)

    def write(self, key: str, value: bytes) -> bool:
        """Gives the attempts the times that kvstore's client does."""
        deadline = time.monotonic() + TIMEOUT_S
        for attempt in count():
            if (left_s := deadline - time.monotonic()) <= 0:
                break
            with suppress(OSError):
                name = random.choice(self.running())
                self._call(name, "kv/put", _put(key, value), min(left_s, max(1, attempt)))
                return True
        return False

    def remove(self, lost: str) -> None:
        members = self._call(self.running()[0], "cluster/member/list", {})["members"]
        self._change_members("remove", {"ID": next(each["ID"] for each in members if each["name"] == lost)})
        del self.peer[lost]

    def is_level(self, name: str) -> bool:
        def applied(each: str) -> int:
            return int(self._call(each, "maintenance/status", {}).get("raftAppliedIndex", 0))

        # The others have at most one heartbeat's entries more than a member that keeps up.
        goal = max(applied(each) for each in self.running() if each != name)
        time.sleep(0.1)
        return applied(name) >= goal

    def log_read_bytes(self, name: str) -> float:
        return 0

    def _change_members(self, verb: str, fields: dict[str, Any]) -> None:
        """etcd refuses that until its members have been connected for 5 s."""
        asked, route = self.running()[0], f"cluster/member/{verb}"
        self.wait_until(lambda: bool(self._call(asked, route, fields)), 60, f"etcd has refused {route}")

    def _call(self, name: str, route: str, fields: dict[str, Any], timeout_s: float = TIMEOUT_S) -> Any:
        """Each thread keeps its connections. Raises: OSError."""
        idle = vars(self._connections)
        connection = idle.pop(name, None) or http.client.HTTPConnection(self.client[name], timeout=timeout_s)
        with ExitStack() as on_failure:
            on_failure.enter_context(closing(connection))
            if connection.sock:
                connection.sock.settimeout(timeout_s)
            try:
                connection.request("POST", f"/v3/{route}", json.dumps(fields).encode())
                reply = connection.getresponse()
                body = reply.read()
            except http.client.HTTPException as error:
                raise OSError(error) from error
            if reply.status != 200:
                raise OSError(body)
            on_failure.pop_all()
        idle[name] = connection
        return json.loads(body)


def _put(key: str, value: bytes) -> dict[str, str]:
    return {"key": b64encode(key.encode()).decode(), "value": b64encode(value).decode()}


class Trial:
    """Fills one running cluster, and takes the steps on it."""

    def __init__(self, cluster: Ours | Theirs, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._options = options
        self._key_count = max(1, int(options.data_mb * MB) // options.value_bytes)

    def fill(self) -> None:
        stride = max(1, min(FILL_PUTS_MAX, FILL_BYTES // self._options.value_bytes))
        keys = [f"key{number}" for number in range(self._key_count)]

        def fill_from(first: int) -> None:
            self._cluster.fill({key: self._value() for key in keys[first : first + stride]})

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(fill_from, range(0, len(keys), stride)))
        for name in self._cluster.names:
            self._wait_until_level(name)

    def limit_links(self, mbit: int) -> None:
        network = self._cluster.network
        queue = f"tbf rate {mbit}mbit burst 128kb latency 50ms" if mbit else "pfifo"
        # The last port of the bridge is that of the clients.
        for port in range(len(network.namespaces) - 2):
            command = (
                f"nsenter --net={network.namespaces['bridge']} tc qdisc replace dev p{port} root {queue}"
            )
            subprocess.run(command.split(), check=True)

    def step(self, kind: str, name: str) -> list[str]:
        """Returns the cells of the table from `next can stop` on."""
        cluster, options = self._cluster, self._options
        others = [each for each in cluster.running() if each != name]
        for each in others:
            reset_peak_rss(cluster.pid(each))
        read_before = sum(map(cluster.log_read_bytes, others))
        writes: list[tuple[float, bool]] = []
        disks: list[int] = []
        with (
            at_rate(options.put_mb * MB / options.value_bytes, lambda due: writes.append(self._write(due))),
            at_rate(1, lambda _: disks.extend(disk_bytes(cluster.data[each]) for each in cluster.running())),
        ):
            time.sleep(1)
            received_before, snapshots_before = self._received_bytes(name), self._snapshot_count(name)
            missed_from = len(writes)
            if kind == "restart":
                cluster.stop(name)
                time.sleep(options.away_s)
            else:
                cluster.kill(name)
                cluster.wipe(name)
                cluster.remove(name)
                received_before, snapshots_before, missed_from = 0, 0, missed_from - self._key_count
            began, cpu_before = time.monotonic(), sum(cpu_s(cluster.pid(each)) for each in others)
            if kind == "restart":
                cluster.start(name)
            else:
                name = cluster.join()
            self._wait_until_level(name)
            took_s, missed_count = time.monotonic() - began, len(writes) - missed_from
            received = self._received_bytes(name) - received_before
            pids = [*map(cluster.pid, cluster.running())]
            processor_s = sum(map(cpu_s, pids)) - cpu_before
        return [
            f"{took_s:.1f}",
            f"{missed_count * options.value_bytes / MB:,.0f}",
            f"{received / MB:,.0f}",
            f"{(sum(map(cluster.log_read_bytes, cluster.running())) - read_before) / MB:,.0f}",
            str(self._snapshot_count(name) - snapshots_before),
            str(sum(not is_done for _, is_done in writes)),
            f"{max(writes)[0] * 1000:,.0f}",
            f"{processor_s:.1f}",
            f"{max(map(peak_rss_mib, pids)):,.0f}",
            f"{max(disks) / MB:,.0f}",
        ]

    def _wait_until_level(self, name: str) -> None:
        cluster = self._cluster
        cluster.wait_until(lambda: cluster.is_level(name), self._options.wait_s, f"{name} is behind", POLL_S)

    def _write(self, due: float) -> tuple[float, bool]:
        is_done = self._cluster.write(f"key{random.randrange(self._key_count)}", self._value())
        return time.monotonic() - due, is_done

    def _value(self) -> bytes:
        start = random.randrange(len(NOISE) - self._options.value_bytes)
        return NOISE[start : start + self._options.value_bytes]

    def _received_bytes(self, name: str) -> int:
        lines = Path(f"/proc/{self._cluster.pid(name)}/net/dev").read_text()
        return int(lines.partition("eth0:")[2].split()[0])

    def _snapshot_count(self, name: str) -> int:
        return self._cluster.log(name).count(self._cluster.SNAPSHOT_LINE)


@contextmanager
def at_rate(per_s: float, call: Callable[[float], None]) -> Iterator[None]:
    """Meanwhile makes calls in threads, however long they take. Each gets the time at which it was due."""
    is_over, began, calls = threading.Event(), time.monotonic(), []

    def start_calls() -> None:
        for due in count(began, 1 / per_s):
            if is_over.wait(due - time.monotonic()):
                return
            calls.append(threads.submit(call, due))

    with ThreadPoolExecutor(CALLERS_MAX) as threads:
        starter = threads.submit(start_calls)
        try:
            yield
        finally:
            is_over.set()
            starter.result()
    for each in calls:
        each.result()


def disk_bytes(directory: Path) -> int:
    """A file with several links counts once."""
    blocks = {}
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                status = os.stat(f"{folder}/{name}")
                blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


def run(store: str, options: argparse.Namespace) -> None:
    """Prints the store's rows. It moves its process into the cluster's network."""
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.directory)))
        network = {"program": NETWORKS["hosts"], "spare": options.steps.count("replace") * len(options.mbit)}
        cluster: Ours | Theirs
        if store == "etcd":
            binary = options.etcd or Load(options.directory / "kvstore-bench", 0).etcd
            cluster = Theirs(scratch, binary.resolve(), shards=1, **network)
        else:
            cluster = Ours(scratch, shards=options.shards, **network)
            cluster.python_path = [source_of(store, scratch)]
        stack.enter_context(cluster)
        if options.logs:
            stack.callback(save_logs, cluster, options.logs / Path(store).name)
        cluster.start()
        cluster.wait_until_served(60)
        trial, began = Trial(cluster, options), time.monotonic()
        trial.fill()
        print(f"{store} was filled in {time.monotonic() - began:.0f} s", file=sys.stderr)
        turns = cycle(range(3))
        for mbit in options.mbit:
            trial.limit_links(mbit)
            for kind in options.steps:
                name = cluster.running()[next(turns)]
                print_row(store, str(mbit or "any"), f"{kind} {name}", *trial.step(kind, name))


def save_logs(cluster: NetworkedCluster, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name in cluster.names:
        (directory / f"{name}.log").write_text(cluster.log(name))


def print_row(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--stores", nargs="+", default=["ours", "etcd"])
    parser.add_argument(
        "--steps", nargs="+", choices=["restart", "replace"], default=[*["restart"] * 3, "replace"]
    )
    parser.add_argument("--mbit", type=int, nargs="+", default=[0], help="that a node can receive; 0: any")
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--data-mb", type=float, default=1000)
    parser.add_argument("--value-bytes", type=int, default=16_000)
    parser.add_argument("--put-mb", type=float, default=2, help="each second")
    parser.add_argument("--away-s", type=float, default=30)
    parser.add_argument("--wait-s", type=float, default=600, help="for a node to catch up")
    parser.add_argument("--etcd", type=Path, metavar="BINARY", help="instead of the one that is built")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="on the disk to be used")
    parser.add_argument("--logs", type=Path, metavar="DIRECTORY", help="keep the nodes' logs here")
    options = parser.parse_args()
    if missing := can_make_networks("hosts"):
        raise SystemExit(f"this benchmark {missing}")
    if filesystem_of(options.directory) in ("tmpfs", "ramfs"):
        raise SystemExit(f"{options.directory} is in memory; name a directory on a disk")
    print(machine(options.directory), file=sys.stderr)
    print_row(*COLUMNS)
    print("|---" * len(COLUMNS) + "|", flush=True)
    for store in options.stores:
        with ProcessPoolExecutor(1) as process:
            process.submit(run, store, options).result()


if __name__ == "__main__":
    main()
