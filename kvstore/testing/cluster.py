"""A new cluster of real node processes for one test."""

import shutil
import socket
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Final

import yaml

from kvstore.base.config.addresses import split_address
from kvstore.base.encoding.cluster_status import ClusterRow, decode_status
from kvstore.base.forks import now_s
from kvstore.base.http.single_request import request_once
from kvstore.client import Client
from kvstore.errors import KvError
from kvstore.node.features import SUPPORTED
from kvstore.testing.fork_server import ForkServer

SHARDS: Final = 4
READY_S_MAX: Final = 60.0
POLL_S: Final = 0.01
LOG_TAIL_CHARS: Final = 2000
PORT_SETTINGS: Final = {"redis": "resp", "etcd": "etcd"}
STORAGE: Final = "storage: {wal_segment_bytes: 4194304, reserve_bytes: 1048576, free_bytes_min: 0}\n"
TIMEOUTS_ALONE: Final = (
    "tick_ms: 10, heartbeat_ms: 20, election_ms_min: 60, election_ms_max: 80, lease_ms: 50"
)
"""The Raft timeouts for a cluster of one. They are short, because no other node can compete in an
election."""
TIMEOUTS: Final = "election_ms_min: 500, election_ms_max: 1000, lease_ms: 350"


class Cluster:
    """Runs during a `with` block. The nodes are called n1, n2, …, and each holds all data."""

    def __init__(self, server: ForkServer, node_count: int, ports: Sequence[str] = ()) -> None:
        # A list of names, given in place of a name, cannot be looked up in a dict.
        if unknown := [each for each in ports if each not in tuple(PORT_SETTINGS)]:
            raise ValueError(f'kv_ports takes "redis" and "etcd", got {unknown[0]!r}')
        self.nodes = [f"n{number + 1}" for number in range(node_count)]
        """The ids of the nodes."""
        self._server = server
        self._addresses: dict[str, str] = {}
        self._ports: dict[str, list[str]] = {each: [] for each in ports}
        """The addresses of each further port, in the order of `nodes`."""
        self._pids: dict[str, int] = {}
        """The pid of each node that has not been killed."""

    @property
    def endpoints(self) -> list[str]:
        """The address of each node, in the order of `nodes`. A restart does not change it."""
        return list(self._addresses.values())

    @property
    def redis_urls(self) -> list[str]:
        """The URL of each node's Redis port. Needs `@pytest.mark.kv_ports("redis")`."""
        return [f"redis://{each}/0" for each in self._addresses_of("redis")]

    @property
    def etcd_endpoints(self) -> list[str]:
        """The address of each node's etcd port. Needs `@pytest.mark.kv_ports("etcd")`."""
        return self._addresses_of("etcd").copy()

    def client(self, *, timeout: float | str = 5.0) -> Client:
        """Return a new client, which is closed before the nodes end."""
        return self._cleanup.enter_context(Client(*self.endpoints, timeout=timeout))

    def leader_of(self, key: str | bytes) -> str:
        """Return the node that leads the key's shard. Waits for an election to end."""
        deadline = now_s() + READY_S_MAX
        with Client(*self.endpoints, direct=False) as kv:
            while (leader := kv.explain(key)["leader"]) not in self._pids:
                if now_s() > deadline:
                    raise RuntimeError(f"the shard of {key!r:.80} has no leader after {READY_S_MAX:g} s")
                time.sleep(POLL_S)
        return str(leader)

    def kill(self, *nodes: str) -> None:
        """Kill the given nodes with SIGKILL, or all running nodes if none is given. Their data is kept."""
        for node in self._chosen(nodes, list(self._pids), "running"):
            self._server.kill(self._pids.pop(node))

    def restart(self, *nodes: str) -> None:
        """Restart the given killed nodes, or all killed nodes if none is given. Wait until they respond and,
        if a majority is running, until the cluster serves requests."""
        for node in self._chosen(nodes, [each for each in self.nodes if each not in self._pids], "killed"):
            arguments = ["--config", str(self._config), "--node", node, "--data", str(self._data / node)]
            self._pids[node] = self._server.start(arguments, self.log_of(node))
        self._wait_until_ready()

    def settle(self) -> None:
        """Wait until all earlier changes of policies, caches, flags and experiments are in force: on the
        running nodes, and in the limiters, experiments and near caches of this process. In an async test,
        write `await asyncio.to_thread(cluster.settle)`."""
        from kvstore.client.following import open_watches

        # A single node needs no wait, because the node that takes a change applies it before it answers.
        if len(self._pids) > 1:
            for node in self._pids:
                _drain_feeds(self._addresses[node])
        ours = [
            each
            for each in list(open_watches)
            if not set(self.endpoints).isdisjoint(each._kv._root._driver.core.routes.addresses)
        ]
        for each in ours:
            each.restart()
        deadline = now_s() + READY_S_MAX
        while any(each.is_behind for each in ours):
            if now_s() > deadline:
                raise RuntimeError(f"the changes are not in force after {READY_S_MAX:g} s")
            time.sleep(POLL_S)

    def log_of(self, node: str) -> Path:
        """The node's log file, which stays in pytest's temporary directory after the test."""
        return self._config.with_name(f"{node}.log")

    def __enter__(self) -> Cluster:
        directory = Path(tempfile.mkdtemp(prefix="cluster-", dir=self._server.directory))
        self._config, self._data = directory / "cluster.yaml", directory / "data"
        with ExitStack() as cleanup:
            plan = [
                {"id": node, "client": _free_address(cleanup), "peer": _free_address(cleanup), "host": node}
                for node in self.nodes
            ]
            for port, addresses in self._ports.items():
                for each in plan:
                    each[PORT_SETTINGS[port]] = _free_address(cleanup)
                    addresses.append(each[PORT_SETTINGS[port]])
            self._addresses = {each["id"]: each["client"] for each in plan}
            timeouts = f"timeouts: {{founding_s: 0, {TIMEOUTS if len(plan) > 1 else TIMEOUTS_ALONE}}}\n"
            top = {"cluster": "test", "replication": len(plan), "shards": SHARDS, "nodes": plan}
            self._config.write_text(yaml.safe_dump(top) + timeouts + STORAGE)
            self._data.mkdir()
            cleanup.callback(shutil.rmtree, self._data, ignore_errors=True)
            cleanup.callback(self.kill)
            self.restart()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._cleanup.close()

    def _addresses_of(self, port: str) -> list[str]:
        if port not in self._ports:
            raise RuntimeError(
                f'these nodes have no {port} port: add @pytest.mark.kv_ports("{port}") to the test, or to '
                "`pytestmark` if the module shares the nodes"
            )
        return self._ports[port]

    @staticmethod
    def _chosen(nodes: tuple[str, ...], possible: list[str], state: str) -> list[str]:
        for node in nodes:
            if node not in possible:
                raise ValueError(
                    f"expected a {state} node ({', '.join(possible) or 'none is'}), got {node!r}"
                )
        return list(dict.fromkeys(nodes)) or possible

    def _wait_until_ready(self) -> None:
        deadline = now_s() + READY_S_MAX
        for node, pid in self._pids.items():
            while not self._is_ready(self._addresses[node]):
                is_alive = self._server.is_alive(pid)
                if not is_alive or now_s() > deadline:
                    problem = f"is not ready after {READY_S_MAX:g} s" if is_alive else "has ended"
                    log = self.log_of(node).read_text(errors="replace")[-LOG_TAIL_CHARS:]
                    raise RuntimeError(f"node {node} {problem}; its log ends with:\n{log}")
                time.sleep(POLL_S)

    def _is_ready(self, address: str) -> bool:
        has_majority = 2 * len(self._pids) > len(self.nodes)
        try:
            if (
                request_once(split_address(address), "/readyz" if has_majority else "/livez", 1.0).status
                != 200
            ):
                return False
            return not has_majority or self._has_all_features(address)
        except OSError, KvError:
            return False

    def _has_all_features(self, address: str) -> bool:
        """Return whether all shards have leaders and the cluster has enabled all features. A new cluster
        enables them a moment after it starts serving."""
        with Client(address, direct=False, timeout=1) as kv:
            cluster = decode_status(kv.fetch("GET", "/v1/cluster"), ClusterRow)
        return cluster.feature_level == SUPPORTED and not cluster.shards_without_leader


def _drain_feeds(address: str) -> None:
    """Wait until a node has seen all earlier changes of every shard. The node updates its copies of policies
    and flags from the same change feeds as its watches. So it is enough to write a marker key in each shard,
    and to wait until a watch at that node sees them all."""
    with Client(address, direct=False, timeout=READY_S_MAX) as kv:
        shard_count = len(kv.fetch("GET", "/v1/routes")["shards"])
        markers: dict[int, str] = {}
        for key in map("_settle/{}".format, count()):
            markers.setdefault(kv.explain(key)["shard"], key)
            if len(markers) == shard_count:
                break
        with kv.watch(keys=markers.values()) as changes:
            for key in markers.values():
                kv.put(key, "")
                kv.delete(key)
            if not all(changes.next(READY_S_MAX) for _ in range(2 * shard_count)):
                raise RuntimeError(f"{address} has not caught up after {READY_S_MAX:g} s")


def _free_address(cleanup: ExitStack) -> str:
    """Return a free loopback address. On Linux its port stays bound, without listening, so that no other
    process takes it while the node is down."""
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    port = holder.getsockname()[1]
    if sys.platform != "linux":
        holder.close()
    return f"127.0.0.1:{port}"
