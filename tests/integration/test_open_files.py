"""A node with a low limit on open files sheds connections, so that its store never runs out of
descriptors."""

import shutil
import socket
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from kvstore.base.runtime.open_files import OWN_FILES
from tests.support.local_cluster import LocalCluster, kvctl

pytestmark = pytest.mark.skipif(shutil.which("prlimit") is None, reason="needs prlimit (util-linux)")


VALUE_BYTES = 500_000
"""Large enough that tablets write new files while the clients are connected."""
ROUNDS = 4


class Client:
    """A connection that stays open, like a connection in a pool."""

    def __init__(self, address: str) -> None:
        host, port = address.split(":")
        self._socket = socket.create_connection((host, int(port)), timeout=10)

    def put(self, key: str) -> None:
        request = f"PUT /v1/kv/{key} HTTP/1.1\r\nHost: x\r\nContent-Length: {VALUE_BYTES}\r\n\r\n"
        self._socket.sendall(request.encode() + bytes(VALUE_BYTES))

    def watch(self) -> None:
        self._socket.sendall(b"GET /v1/watch?key=k HTTP/1.1\r\nHost: x\r\n\r\n")

    def status(self) -> int | None:
        """The status of a request, or None if the node has closed the connection to make room."""
        with suppress(ConnectionError):
            line = self._socket.recv(4096).split(b" ", 2)
            return int(line[1]) if len(line) > 1 else None
        return None

    def close(self) -> None:
        self._socket.close()


def limited(cluster: LocalCluster, soft: int, hard: int) -> LocalCluster:
    cluster.prefix["n1"] = ["prlimit", f"--nofile={soft}:{hard}"]
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "shards", "clients"),
    [(256, 16, 120), pytest.param(1024, 64, 500, marks=pytest.mark.slow)],
)
def test_more_clients_than_files_do_not_end_the_node(
    tmp_path: Path, files: int, shards: int, clients: int
) -> None:
    cluster = LocalCluster(tmp_path, nodes=1, shards=shards)
    with limited(cluster, files, files):
        cluster.start()
        cluster.wait_until_served(60)
        address = cluster.client["n1"]
        callers = [Client(address) for _ in range(clients)]
        for _ in range(ROUNDS):
            for number, caller in enumerate(callers):
                with suppress(ConnectionError):
                    caller.put(f"{number}")
            assert sum(caller.status() in (200, 201) for caller in callers) > 0
        for caller in callers:
            caller.close()
        assert cluster.is_running("n1"), cluster.log("n1")
        assert f"the process may open {files} files" in cluster.log("n1")
        assert "set `ulimit -n` to" in cluster.log("n1")


@pytest.mark.slow
def test_a_node_splits_only_as_far_as_its_files_reach_and_says_so(tmp_path: Path) -> None:
    with limited(LocalCluster(tmp_path, nodes=1, shards=4), 230, 230) as cluster:
        cluster.start()
        cluster.wait_until_served(60)
        assert kvctl(cluster, "put", "k", "v").returncode == 0
        assert kvctl(cluster, "cluster", "set", "--shards", "64").returncode == 0

        def is_stuck() -> bool:
            return "set `ulimit -n` to" in str(cluster.get("n1", "/v1/cluster"))

        cluster.wait_until(is_stuck, 60, "the node does not say that it lacks files")
        assert 4 < cluster.get("n1", "/v1/cluster")["shards"] < 16
        cluster.restart("n1")
        cluster.wait_until(lambda: cluster.is_serving("n1") and is_stuck(), 60, "the node is not back")
        assert kvctl(cluster, "get", "k").stdout.strip() == "v"


@pytest.mark.slow
def test_splits_take_the_files_that_they_need_from_a_crowd_of_watchers(tmp_path: Path) -> None:
    with limited(LocalCluster(tmp_path, nodes=1, shards=4), 600, 600) as cluster, ExitStack() as stack:
        cluster.start()
        cluster.wait_until_served(60)
        watchers = [stack.enter_context(closing(Client(cluster.client["n1"]))) for _ in range(260)]
        for each in watchers:
            each.watch()
            assert each.status() == 200
        assert kvctl(cluster, "cluster", "set", "--shards", "64").returncode == 0
        # The watchers leave no room for a request. Each of the 60 splits has two children.
        cluster.wait_until(lambda: cluster.log("n1").count(" is born ") == 120, 240, "the splits stop", 0.5)
        assert "Too many open files" not in cluster.log("n1")
        assert "because the store needs their files" in cluster.log("n1")


def test_a_low_soft_limit_is_raised(tmp_path: Path) -> None:
    with limited(LocalCluster(tmp_path, nodes=1, shards=1), 64, 4096) as cluster:
        cluster.start()
        cluster.wait_until_served(60)
        limits = Path(f"/proc/{cluster.pid('n1')}/limits").read_text()
        assert [line.split()[3] for line in limits.splitlines() if line.startswith("Max open files")] == [
            "4096"
        ]


def test_more_tablets_than_can_be_opened_are_refused_with_what_to_set(tmp_path: Path) -> None:
    with limited(LocalCluster(tmp_path, nodes=1, shards=64), OWN_FILES + 200, OWN_FILES + 200) as cluster:
        cluster.start()
        assert cluster.wait_for_exit("n1") == 1
        assert "n1 cannot start: 65 tablets need more open files" in cluster.log("n1")
        assert "Traceback" not in cluster.log("n1")
