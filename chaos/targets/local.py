"""Clusters of real node processes on loopback, each cluster in its own directory.

`LocalCluster` starts `python -m kvstore.node` for each node, and stops, kills, pauses, restarts and wipes
them. It uses only the server's command line, configuration file and HTTP API. The node processes die with
their parent.
"""

import ctypes
import fcntl
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from typing import IO, Any

import yaml

from chaos.targets.cluster import Cluster, TargetError
from kvstore.types import machine_of

PORTS = range(20_000, 32_000)
"""Below the kernel's ephemeral port range, so that a node's port is still free when the node restarts."""
CLAIMS_MAX = 500
_shuffled_ports = cycle(random.sample(PORTS, len(PORTS)))
_claimed: deque[int] = deque()

CORES_MAX = 9
CORE_PORTS = [port for port in range(10_000, 17_000, CORES_MAX + 1) if port % 200 < 100]
"""Values for `core_ports` whose ports overlap neither with each other nor with `PORTS`."""

REST_S = 6.0
"""Longer than an idle balancer waits between two checks."""

PROJECT = Path(__file__).resolve().parent.parent.parent

MUTANTS = PROJECT / "chaos" / "mutants"

type Settings = Mapping[str, Any]


class LocalCluster(Cluster):
    """Nodes on this machine. Use as a context manager: leaving it kills the remaining nodes.

    `settings` are sections of cluster.yaml (`{"timeouts": {...}}`), and `environment` holds variables for
    every node. `node_environment` and `prefix` (a command to run the node under) apply to single nodes.
    With `etcd`, every node has an etcd port, and with `redis` a Redis port.

    With `cores`, even 1, each name stands for a machine that is started with `--cores`. It is stopped, killed
    and paused as a whole, and its `pid` is that of its supervisor, if it has one."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        shards: int = 16,
        settings: Settings | None = None,
        environment: Mapping[str, str] | None = None,
        hosts: Sequence[str] | None = None,
        etcd: bool = False,
        redis: bool = False,
        cores: int | None = None,
        zones: Sequence[str] = (),
        replication: int | None = None,
    ) -> None:
        names = [f"n{number + 1}" for number in range(nodes)]
        addresses = list(hosts or ["127.0.0.1"] * nodes)
        ports = free_ports(4 * nodes)
        client = {name: f"{addresses[i]}:{ports[2 * i]}" for i, name in enumerate(names)}
        super().__init__(directory, names, client, shards)
        self.peer = {name: f"{addresses[i]}:{ports[2 * i + 1]}" for i, name in enumerate(names)}
        self.etcd = {name: f"{addresses[i]}:{ports[2 * nodes + i]}" for i, name in enumerate(names) if etcd}
        self.redis = {name: f"{addresses[i]}:{ports[-1 - i]}" for i, name in enumerate(names) if redis}
        self.zones = zones
        """The zones of n1, n2 and so on. Further nodes begin with the first again."""
        self.replication = replication or min(3, nodes)
        """The replication at the founding."""
        self._first_cores = cores
        self.cores = dict.fromkeys(names, cores) if cores else {}
        """Each machine's `--cores`, up to `CORES_MAX`. A change takes effect at the machine's next start."""
        self._reservations = ExitStack()
        self.core_ports = {name: self._reserve_core_ports() for name in self.cores}
        self.environment = dict(environment or {})
        self.python_path = [PROJECT]
        self.node_environment: dict[str, dict[str, str]] = {name: {} for name in self.names}
        self.prefix: dict[str, list[str]] = {name: [] for name in self.names}
        self.enter_command: dict[str, list[str]] = {name: [] for name in self.names}
        """For each node, a wrapper command that execs the node, such as nsenter."""
        self.data = {name: directory / name / "data" for name in self.names}
        """The data directory of each node; may be changed before the first start."""
        self.removed: list[str] = []
        """Nodes that have been removed from the cluster."""
        self._leaving: list[str] = []
        self._joined_at: dict[str, str] = {}
        """For each node that joined later, the address to which it sends its join request."""
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._logs: dict[str, IO[bytes]] = {}
        directory.mkdir(parents=True, exist_ok=True)
        self.config = directory / "cluster.yaml"
        self.config.write_text(yaml.safe_dump(self._document(settings or {}), sort_keys=False))

    def _document(self, settings: Settings) -> dict[str, Any]:
        seeds = [
            {"id": name, "client": self.client[name], "peer": self.peer[name], "host": f"host-{name}"}
            | ({"zone": self.zone_of(name)} if self.zones else {})
            | ({"etcd": self.etcd[name]} if self.etcd else {})
            | ({"resp": self.redis[name]} if self.redis else {})
            | ({"core_ports": self.core_ports[name]} if self.core_ports else {})
            for name in self.names
        ]
        return {
            "cluster": "target",
            "replication": self.replication,
            "shards": self.shards,
            "nodes": seeds,
            **settings,
        }

    def zone_of(self, name: str) -> str:
        return self.zones[(int(name.removeprefix("n")) - 1) % len(self.zones)]

    def close(self) -> None:
        for name in list(self._processes):
            self.kill(name)
        for log in self._logs.values():
            log.close()
        self._reservations.close()

    # ---- processes -------------------------------------------------------------------------------

    def start(self, *names: str) -> None:
        """Start the named nodes, or all stopped nodes. Returns at once: see `wait_until_served`.

        Must be called on the main thread: the kernel kills a node when the thread that forked it exits."""
        self.leaving()
        for name in names or [name for name in self.names if not self.is_running(name)]:
            if name in self.removed:
                continue
            assert not self.is_running(name), f"{name} runs already"
            place = self.directory / name
            place.mkdir(parents=True, exist_ok=True)
            if name not in self._logs:
                self._logs[name] = (place / "log").open("ab")
            self._processes[name] = subprocess.Popen(
                self.command(name),
                cwd=place,
                env=self._variables(name),
                stdout=self._logs[name],
                stderr=subprocess.STDOUT,
                preexec_fn=die_with_parent,
            )

    def command(self, name: str) -> list[str]:
        own = [sys.executable, "-m", "kvstore.node", "--node", name, "--data", str(self.data[name])]
        if name in self._joined_at:
            addresses = ["--client", self.client[name], "--peer", self.peer[name], "--host", f"host-{name}"]
            own += ["--join", self._joined_at[name], *addresses]
            own += ["--zone", self.zone_of(name)] if self.zones else []
            own += ["--etcd", self.etcd[name]] if self.etcd else []
            own += ["--resp", self.redis[name]] if self.redis else []
            own += ["--core-ports", str(self.core_ports[name])] if self.core_ports else []
        else:
            own += ["--config", str(self.config)]
        own += ["--cores", str(self.cores[name])] if name in self.cores else []
        return [*self.prefix[name], *self.enter_command[name], *own]

    # ---- machines with several cores -------------------------------------------------------------

    def _reserve_core_ports(self) -> int:
        """No node listens on `core_ports` itself, so holding that port keeps other clusters from the rest."""
        holder = self._reservations.enter_context(socket.socket())
        for base in random.sample(CORE_PORTS, len(CORE_PORTS)):
            if all(_is_free(base + offset + core) for offset in (0, 100) for core in range(1, CORES_MAX + 1)):
                with suppress(OSError):
                    holder.bind(("127.0.0.1", base))
                    return base
        raise TargetError("no free ports")

    def node_pids(self, *machines: str) -> dict[str, int]:
        """The process of each living node of the named machines, or of all, by node id."""
        found: dict[str, int] = {}
        for name in filter(self.is_running, machines or self.names):
            below = {_name_of(pid): pid for pid in _children(self._processes[name].pid) if _lives(pid)}
            found |= {node: pid for node, pid in below.items() if machine_of(node) == name}
            if not below and self.cores.get(name, 1) == 1:
                found[name] = self.pid(name)
        return found

    def kill_supervisor(self, name: str) -> None:
        """SIGKILL of the supervisor alone. Raises TargetError if one of its nodes outlives it."""
        process = self._processes.pop(name)
        below = _children(process.pid)
        process.kill()
        process.wait()
        if survivors := _wait_for_end(below):
            _send(signal.SIGKILL, survivors)
            raise TargetError(f"the processes {survivors} outlived the supervisor of {name}")

    def wait_for_cores(self, timeout_s: float = 120.0, rest_s: float = REST_S) -> None:
        """Wait until each machine has exactly one member for each core, all are up, and no replica or leader
        has moved for `rest_s`. The API does not tell whether the balancer plans further moves."""
        last, since = None, 0.0

        def is_at_rest() -> bool:
            nonlocal last, since
            placement = self._complete_placement()
            if placement != last:
                last, since = placement, time.monotonic()
            return placement is not None and time.monotonic() - since >= rest_s

        self.wait_until(is_at_rest, timeout_s, f"the cores {self.cores} have not come to rest", 0.25)

    def _complete_placement(self) -> list[tuple[str, set[str]]] | None:
        """Each shard's leader and nodes. None while a node is missing or surplus, a replica is moving, or
        a machine has two replicas of a shard."""
        asked = self.names[0]
        members = {row["id"] for row in self.get(asked, "/v1/routes")["nodes"]}
        wanted = [name for name in self.names for _ in range(self.cores.get(name, 1))]
        if sorted(map(machine_of, members)) != sorted(wanted) or members != self.node_pids().keys():
            return None
        state = self.get(asked, "/v1/cluster")
        if any(state[field] for field in ("nodes_down", "shards_without_leader", "moving", "resizing")):
            return None
        if any(each["name"] == "core_down" for each in state["troubles"]):
            return None
        rows = [*self.get(asked, "/v1/shards")["shards"], self.get(asked, "/v1/shards/meta")]
        placement = [(row["leader"], {each["node"] for each in row["replicas"]}) for row in rows]
        is_apart = all(len({*map(machine_of, nodes)}) == len(nodes) for _, nodes in placement)
        return placement if is_apart else None

    # ---- joining and removing nodes --------------------------------------------------------------

    def join(self) -> str:
        """Start a new node that joins the running cluster, and return its name at once. The kernel kills the
        node when the calling thread exits."""
        known = [*self.names, *self.removed]
        name = f"n{max(int(each.removeprefix('n')) for each in known) + 1}"
        seed = next(each for each in self.running() if not self.is_paused(each))
        client, peer, etcd, redis = free_ports(4)
        self.node_environment[name], self.prefix[name], self.enter_command[name] = {}, [], []
        host = self._place(name)
        self.peer[name], self.data[name] = f"{host}:{peer}", self.directory / name / "data"
        self._joined_at[name] = self.client[seed]
        self.client[name] = f"{host}:{client}"
        if self.etcd:
            self.etcd[name] = f"{host}:{etcd}"
        if self.redis:
            self.redis[name] = f"{host}:{redis}"
        if self._first_cores:
            self.cores[name], self.core_ports[name] = self._first_cores, self._reserve_core_ports()
        self.start(name)
        self.names.append(name)
        return name

    def _place(self, name: str) -> str:
        """Prepare the network for a node that joins, and return its IP address."""
        return "127.0.0.1"

    def send_away(self, name: str) -> None:
        """Record that the node is being removed, so that its exit does not count as a failure."""
        self._leaving.append(name)

    def leaving(self) -> list[str]:
        """The nodes whose removal was requested and that have not yet exited because of it."""
        for name in list(self._leaving):
            process = self._processes.get(name)
            removal = re.compile(rf"\b(it|node {name}) was removed from cluster")
            if process is not None and process.poll() is not None and removal.search(self.log(name)):
                self._leaving.remove(name)
                self.removed.append(name)
                self.names.remove(name)
                del self.client[name], self._processes[name]
                self.etcd.pop(name, None)
                self.redis.pop(name, None)
        return list(self._leaving)

    def _variables(self, name: str) -> dict[str, str]:
        paths = [*map(str, self.python_path), os.environ.get("PYTHONPATH", "")]
        own = {"PYTHONPATH": os.pathsep.join(path for path in paths if path)}
        given = {**os.environ, **own, **self.environment, **self.node_environment[name]}
        # Cache bytecode like an installed program, or every restart would compile everything again.
        given.pop("PYTHONDONTWRITEBYTECODE", None)
        # These directories belong to no earlier cluster, so founding need not wait to hear from one.
        given.setdefault("KVSTORE_TIMEOUTS_FOUNDING_S", "0")
        if not self.peer[name].startswith("127."):
            # A variable, because earlier releases ignore it, and nodes that join need it too.
            given.setdefault("KVSTORE_INSECURE", "true")
        return given

    def stop(self, name: str, timeout_s: float = 30.0) -> int:
        """Send SIGTERM, wait for the node to exit, and return its exit code."""
        process = self._processes.pop(name)
        self._signal(name, process, signal.SIGCONT)
        self._signal(name, process, signal.SIGTERM)
        try:
            return process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self._kill(name, process)
            raise TargetError(
                f"{name} did not stop within {timeout_s} s; see {self.log_path(name)}"
            ) from None

    def kill(self, name: str) -> None:
        """SIGKILL, without a chance to write anything."""
        self._kill(name, self._processes.pop(name))

    def _kill(self, name: str, process: subprocess.Popen[bytes]) -> None:
        self.paused.discard(name)
        below = _children(process.pid) if self.prefix[name] or self.core_ports else []
        self._signal(name, process, signal.SIGKILL)
        process.wait()
        _wait_for_end(below)

    def pause(self, name: str) -> None:
        """SIGSTOP: the process is frozen, and its connections stay open."""
        self.paused.add(name)
        self._signal(name, self._processes[name], signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.paused.discard(name)
        self._signal(name, self._processes[name], signal.SIGCONT)

    def wipe(self, name: str) -> None:
        """Remove the data of a stopped node."""
        assert not self.is_running(name), f"{name} runs"
        shutil.rmtree(self.data[name], ignore_errors=True)

    def wait_for_exit(self, name: str, timeout_s: float = 30.0) -> int:
        """Wait for a node that is expected to exit by itself, and return its exit code."""
        try:
            code = self._processes[name].wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise TargetError(f"{name} still runs after {timeout_s} s; see {self.log_path(name)}") from None
        del self._processes[name]
        return code

    def _signal(self, name: str, process: subprocess.Popen[bytes], number: signal.Signals) -> None:
        """Signal the node itself, also where it runs under a prefix such as strace. A supervisor passes
        on SIGTERM, but cannot pass on the other signals."""
        is_for_all = self.prefix[name] or (self.core_ports and number != signal.SIGTERM)
        _send(number, [*_children(process.pid), process.pid] if is_for_all else [process.pid])

    def is_running(self, name: str) -> bool:
        process = self._processes.get(name)
        return process is not None and process.poll() is None

    def complain_about_dead(self) -> None:
        leaving = self.leaving()
        for name, process in self._processes.items():
            if process.poll() is not None and name not in leaving:
                raise TargetError(f"{name} ended with {process.returncode}\n{self.last_words()}")

    def pause_evidence(self, name: str) -> str:
        state = re.search(r"State:\s+(.*)", Path(f"/proc/{self.pid(name)}/status").read_text())
        return f"process state {state[1]}" if state and state[1].startswith("T") else ""

    def pid(self, name: str) -> int:
        process = self._processes[name]
        return (_children(process.pid) or [process.pid])[-1] if self.prefix[name] else process.pid

    def log_path(self, name: str) -> Path:
        return self.directory / name / "log"

    def log(self, name: str) -> str:
        path = self.log_path(name)
        return path.read_text(errors="replace") if path.exists() else ""


def plant(cluster: LocalCluster, mutant: str) -> None:
    """Plant a bug (`chaos/mutants`) in every node that starts from now on."""
    cluster.environment["KVSTORE_MUTANT"] = mutant
    cluster.python_path = [PROJECT, MUTANTS]


def free_ports(count: int) -> list[int]:
    """Ports that are free now, and that neither an outgoing connection nor another search will take."""
    candidates = islice(_shuffled_ports, len(PORTS))
    found = list(islice((port for port in candidates if _try_claim(port) and _is_free(port)), count))
    if len(found) < count:
        raise TargetError("no free ports")
    return found


def _try_claim(port: int) -> bool:
    """A port looks free while its node starts or is down. So each process locks its latest ports' bytes in
    a shared file."""
    try:
        fcntl.lockf(_claims_file(), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except BlockingIOError, PermissionError:
        return False
    _claimed.append(port)
    if len(_claimed) > CLAIMS_MAX:
        fcntl.lockf(_claims_file(), fcntl.LOCK_UN, 1, _claimed.popleft())
    return True


@cache
def _claims_file() -> int:
    path = Path(tempfile.gettempdir(), f"kvstore-ports-{os.getuid()}")
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _send(number: signal.Signals, pids: Sequence[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def _wait_for_end(pids: Sequence[int]) -> list[int]:
    """Wait for the processes to end, and return those that do not."""
    deadline = time.monotonic() + 10
    while any(map(_lives, pids)) and time.monotonic() < deadline:
        time.sleep(0.005)
    return list(filter(_lives, pids))


def _name_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""


def _lives(pid: int) -> bool:
    """Whether any thread of the process is left, and with it its open files."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        return state != "Z" or len(os.listdir(f"/proc/{pid}/task")) > 1
    except OSError:
        return False


def _children(pid: int) -> list[int]:
    """All descendants of a process, the oldest first."""
    found: list[int] = []
    try:
        text = Path(f"/proc/{pid}/task/{pid}/children").read_text()
    except OSError:
        return found
    for child in map(int, text.split()):
        found += [child, *_children(child)]
    return found


def die_with_parent() -> None:
    pr_set_pdeathsig = 1
    ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGKILL)
